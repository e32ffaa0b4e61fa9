"""Notices a swept test that looks for a host's file in its own current folder. Such a check would pass whatever is lost."""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

from shardkv.tools.simnet.base.doubts import Doubt
from shardkv.tools.simnet.base.standins import answers_for
from shardkv.tools.simnet.files.places import place_of

if TYPE_CHECKING:
    from shardkv.tools.simnet.host import Host


class RelativePaths:
    """Of one run."""

    def __init__(self) -> None:
        self.of_hosts: dict[str, str] = {}
        """The top-level names in hosts' folders at or below which programs have changed something, each with its host."""
        self.of_the_test: set[str] = set()
        """The whole paths of the real files that the test has written."""
        self.looks: Counter[str] | None = None
        """If set, it counts how often programs look at each path in their folders."""

    def changed(self, host: Host, *paths: str) -> None:
        """A program changes these paths in its folder."""
        self.of_hosts.update({path.partition("/")[0]: host.name for path in paths if path})


def looks_at(host: Host, path: Any, folder_fd: int | None = None, *, lists: bool = False) -> None:
    """Code on this host is about to read or list this path, or to see whether it exists."""
    __tracebackhide__ = True
    world = host._world
    if (play := world._sweep) is None:
        return
    if (looks := play.relative_paths.looks) is not None and (place := place_of(host, path, folder_fd)).folder:
        looks[place.path] += 1
    if host is not world.here or folder_fd is not None:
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
    if (whole := os.path.realpath(Path(name).absolute())).startswith(f"{world._folder}/"):
        return
    if name != "." and os.path.lexists(whole) and whole not in known.of_the_test:  # it may hold the expected result
        play.gaps.add(f"{name!r} of {owner}, where the test reads {name!r} of its own current folder")
        return
    text = (
        f"the test looks for {name!r} in its own current folder, where the files of {owner} are not: "
        f"use `host.folder / {name!r}`, or put the check inside `with contextlib.chdir(host.folder):`"
    )
    host._warn([Doubt(text)])


def _asks(host: Host, call: Callable[..., Any], path: Any, *args: Any, **options: Any) -> Any:
    __tracebackhide__ = True
    looks_at(host, path, options.get("dir_fd"))
    return call(path, *args, **options)


for _function in (os.stat, os.lstat, os.access, os.readlink):
    answers_for(_function, _asks)
