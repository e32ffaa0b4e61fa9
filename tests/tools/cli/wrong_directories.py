"""Give a wrong directory to every command that needs an existing one. New commands are found in the command tree.

`python -m tests.tools.cli.wrong_directories FOLDER KIND` prints what is wrong: root needs a new process to lose its
rights.
"""

import os
import sys
from contextlib import chdir
from pathlib import Path

import click
from click.testing import CliRunner

from shardkv.tools.cli.main import cli
from tests.surface.names import commands

KINDS = ("missing", "unreadable", "foreign", "empty")

MAKE_THEIR_OWN = {"shardkv up", "shardkv inspect import", "shardkv restore"}
"""Their `--dir` or DIR need not exist."""

WORDS = {
    "peer_name": "server-1-0",
    "peer": "server-1-0",
    "request": "00" * 16,
    "command": "true",
    "names": "put-49cb75d3b2adbea1-1769860800250+12",
}
"""Values for required parameters, by their names. The others get one by their type."""

MORE = {"shardkv delete": ["key"], "shardkv watch": ["key"], "shardkv recover": ["--empty"]}
"""What a command requires without declaring it."""


def _is_place(one):
    if isinstance(one, click.Option):
        return one.name == "folder" and "--dir" in one.opts
    return one.name in ("directory", "directories")


def _value(one):
    if isinstance(one.type, click.Choice):
        return one.type.choices[0]
    if isinstance(one.type, click.Path):
        return "input" if one.type.exists else "new"
    return WORDS.get(one.name, "127.0.0.1:1" if "address" in one.name else "1")


def calls(place):
    """The name and the words of each call."""
    for name, command in commands():
        if name not in MAKE_THEIR_OWN and any(map(_is_place, command.params)):
            words = name.split()[1:]
            # The options come first, because those of `lock` end where its command begins.
            for one in sorted(command.params, key=lambda one: isinstance(one, click.Argument)):
                if _is_place(one) or one.required:
                    words += [one.opts[0]] * isinstance(one, click.Option) + [place if _is_place(one) else _value(one)]
            yield name, words + MORE.get(name, [])


def exit_code(name, kind):
    """As docs/reference/settings.md says."""
    return 3 if kind == "unreadable" or name.startswith("shardkv inspect") else 2


def _contents(top):
    return {
        path: (found.st_mode, found.st_size, found.st_mtime_ns, found.st_ino)
        for path in (top, *top.rglob("*"))
        for found in [path.lstat()]
    }


def problems(top, kind):
    """A line for each command that does not end with one line and its exit code, or changes something."""
    place = top / "the-place"
    (top / "input").write_text("key,value")
    if kind != "missing":
        place.mkdir()
    if kind in ("foreign", "unreadable"):
        (place / "photos").mkdir()
        (place / "notes.txt").write_text("mine")
    for name, words in calls(place.name):
        before = _contents(top)
        if kind == "unreadable":
            place.chmod(0)
            assert not os.access(place, os.R_OK)
        with chdir(top):
            result = CliRunner().invoke(cli, words)
        if kind == "unreadable":
            place.chmod(before[place][0])
        is_one_line = result.output.count("\n") == 1 and place.name in result.output
        is_one_line &= not result.stdout or name in (
            "shardkv inspect verdict",
            "shardkv inspect verify",
        )  # their result
        if not is_one_line or result.exit_code != exit_code(name, kind) or _contents(top) != before:
            changed = "" if _contents(top) == before else ", and it changed files"
            yield f"{' '.join(words)}: {result.exception!r}{changed}: {result.output!r}"


if __name__ == "__main__":
    sys.stdout.writelines(f"{line}\n" for line in problems(Path(sys.argv[1]), sys.argv[2]))
