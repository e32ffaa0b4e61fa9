"""What the previous release promised, and which of these promises were broken without an upgrade step."""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path

from tests.releases.programs import released_files
from tests.surface.lines import Surface, broken, parsed

NEVER_SHOWN = Path(__file__).with_name("never_shown.txt")


def promised(today: Surface) -> Surface:
    """The previous release's `surface.txt`, without the things that its manual did not show.

    A class that `today` lists without a module gets that name here too.
    """
    never_shown = parsed(NEVER_SHOWN.read_text(encoding="utf-8").splitlines())
    packages = tuple(line for line in never_shown if line.endswith("."))
    found: Surface = {}
    for thing, facts in parsed(released_files()["tests/surface/surface.txt"].splitlines()).items():
        if thing not in never_shown and not thing.startswith(packages):
            without_module = re.sub(r"^python [a-z_.]+\.(?=[A-Z])", "python ", thing)
            found[without_module if without_module in today else thing] = facts
    return found


def name_of(thing: str) -> str:
    """What a user would search the changelog for: the command of an exit code or of a positional argument, and
    otherwise the last name in the thing."""
    kind, _, rest = thing.partition(" ")
    if kind in ("exit", "help", "text"):
        return rest.partition(",")[0].removeprefix("shardkv ")
    if kind == "command" and " -" not in rest:
        return rest.partition(" #")[0].removeprefix("shardkv ")
    return str(re.findall(r"[\w/-]+", rest)[-1])


def without_step(old: Surface, today: Surface, steps: list[str]) -> Iterator[str]:
    """Each break that none of the rows in `steps` names, with what a row needs.

    If a class, a function, a command or a JSON object is gone, its row also serves for its parts.
    """
    gone = tuple(thing + mark for thing in old.keys() - today.keys() for mark in (".", "(", "[", " "))
    for line in broken(old, today):
        thing = line.partition(": ")[0]
        if thing.startswith(gone):
            continue
        name = name_of(thing)
        # Many rows name a command, so that alone does not say that its exit code has changed.
        is_exit_code = thing.startswith("exit ") or ": had exit=" in line
        rows = [row for row in steps if "exit" in row.lower() or not is_exit_code]
        quoted = "\n".join(code for row in rows for code in re.findall(r"`([^`]+)`", row))
        if not re.search(rf"(?<![\w-]){re.escape(name)}(?![\w-])", quoted):
            yield f"{line}; its row needs `{name}`" + ' and the word "exit"' * is_exit_code
