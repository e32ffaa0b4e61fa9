"""Notices a swept test that looks for a host's file in its own current folder. Such a check would pass whatever is lost."""

from __future__ import annotations

import os
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

from shardkv.tools.simnet.base.doubts import Doubt
from shardkv.tools.simnet.files.host_files import HostFiles, answers_for
from shardkv.tools.simnet.files.places import place_of


def looks_at(host: HostFiles, path: Any, folder_fd: int | None = None, *, lists: bool = False) -> None:
    """Code on this host is about to read or list this path, or to see whether it exists."""
    __tracebackhide__ = True
    if (play := host.disks.sweep) is None:
        return
    if (looks := play.relative_paths.looks) is not None and (place := place_of(host, path, folder_fd)).folder:
        looks[place.path] += 1
    if host.disk is not None or folder_fd is not None:
        return
    name = ""
    with suppress(TypeError):
        name = os.path.normpath(os.fsdecode(path))
    known = play.relative_paths
    if name == "." and lists:
        owner = next(iter(known.of_hosts.values()), None)
    else:
        owner = known.of_hosts.get(name.partition("/")[0])
    if owner is None:
        return
    if (whole := os.path.realpath(Path(name).absolute())).startswith(f"{host.disks.folder}/"):
        return
    if name != "." and os.path.lexists(whole) and whole not in known.of_the_test:  # it may hold the expected result
        play.gaps.add(f"{name!r} of {owner}, where the test reads {name!r} of its own current folder")
        return
    text = (
        f"the test looks for {name!r} in its own current folder, where the files of {owner} are not: "
        f"use `host.folder / {name!r}`, or put the check inside `with contextlib.chdir(host.folder):`"
    )
    host.warn([Doubt(text)])


def _asks(host: HostFiles, call: Callable[..., Any], path: Any, *args: Any, **options: Any) -> Any:
    __tracebackhide__ = True
    looks_at(host, path, options.get("dir_fd"))
    return call(path, *args, **options)


for _function in (os.stat, os.lstat, os.access, os.readlink):
    answers_for(_function, _asks)
