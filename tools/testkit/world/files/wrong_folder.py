"""Detection of a swept test that looks for a host's file in the test's own working directory. Such a check would pass
whatever is lost."""

from __future__ import annotations

import os
import warnings
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

from shardkv.tools.testkit.world.disk.model import File
from shardkv.tools.testkit.world.files.host_files import HostFiles, intercept
from shardkv.tools.testkit.world.files.locations import locate_file


def note_lookup_in_sweep(
    host: HostFiles, path: Any, folder_fd: int | None = None, *, lists: bool = False, asks: bool = False
) -> None:
    """During a sweep, record that code on `host` is about to open `path`, list it (`lists`), or only look it up
    (`asks`).

    Warn if the test itself looks in its own working directory for a name that a host has written in its folder.
    """
    __tracebackhide__ = True
    if (run := host.disks.sweep) is None:
        return
    if (read_log := run.changed_paths.read_log) is not None and (place := locate_file(host, path, folder_fd)).folder:
        file = place.folder.node_at(place.path)
        read_log.add(place.path, opens=not (lists or asks), has_contents=isinstance(file, File) and file.size_bytes > 0)
    elif read_log is not None:
        read_log.opens_elsewhere |= not (lists or asks)
    if host.disk is not None or folder_fd is not None:
        return
    name = ""
    with suppress(TypeError):
        name = os.path.normpath(os.fsdecode(path))
    known = run.changed_paths
    if name == "." and lists:
        owner = next(iter(known.of_hosts.values()), None)
    else:
        owner = known.of_hosts.get(name.partition("/")[0])
    if owner is None:
        return
    if (whole := os.path.realpath(Path(name).absolute())).startswith(f"{host.disks.folder}/"):
        return
    run.gaps.add(f"{name!r} of {owner}, where the test reads {name!r} of its own current folder")
    if name != "." and os.path.lexists(whole) and whole not in known.of_the_test:  # it may hold the expected result
        return
    text = (
        f"the test looks for {name!r} in its own current folder, where the files of {owner} are not: "
        f"use `host.folder / {name!r}`, or put the check inside `with contextlib.chdir(host.folder):`"
    )
    warnings.warn(text, stacklevel=2)  # also in a strict world: it is only a guess at what the test means


def _stat_and_note_lookup(host: HostFiles, call: Callable[..., Any], path: Any, *args: Any, **options: Any) -> Any:
    __tracebackhide__ = True
    note_lookup_in_sweep(host, path, options.get("dir_fd"), asks=True)
    return call(path, *args, **options)


for _os_function_to_patch in (os.stat, os.lstat, os.access, os.readlink):
    intercept(_os_function_to_patch, _stat_and_note_lookup)
if hasattr(os, "statx"):  # only on Linux, and not in a Python that was built for old systems
    intercept(os.statx, _stat_and_note_lookup)
