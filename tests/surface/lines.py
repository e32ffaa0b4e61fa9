"""The lines of `surface.txt`, and when they are true.

A line is a thing, and behind a colon what is promised of it:

    python shardkv.Client.put(version): position=3; keyword; optional; default=None

It is true if the thing is there and has all these facts. It may have more, and a range may be wider. So nothing that
is added makes an old line false, and new facts of an old thing get a line of their own.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator
from pathlib import Path

FILE = Path(__file__).with_name("surface.txt")

Surface = dict[str, list[str]]
"""The facts of each thing."""

_PART = re.compile(r"(python \S+)\(\w+\)|(command .*) (?:-\S+|#\d+)|(setting \S+) \S+")
"""An argument, an option or a setting, with what it belongs to."""


def parsed(lines: Iterable[str]) -> Surface:
    """What these lines say."""
    found: Surface = defaultdict(list)
    for line in lines:
        if line.strip() and not line.startswith("#"):
            thing, _, facts = line.partition(": ")
            found[thing] += [fact for fact in facts.split("; ") if fact and fact not in found[thing]]
    return dict(found)


def line_of(thing: str, facts: Iterable[str] = ()) -> str:
    """The line that says this."""
    return f"{thing}: {'; '.join(facts)}".removesuffix(": ")


def _follows(fact: str, facts: list[str]) -> bool:
    name, _, value = fact.partition("=")
    if name not in ("min", "max"):
        return fact in facts
    bounds = [float(other[4:]) for other in facts if other.startswith(f"{name}=")]
    return any(bound <= float(value) if name == "min" else bound >= float(value) for bound in bounds)


def broken(listed: Surface, found: Surface) -> Iterator[str]:
    """What breaks a program that was written against the list, one line each."""
    for thing, facts in listed.items():
        if thing not in found:
            yield f"{thing}: is gone from the code or from the manual"
        elif lost := [fact for fact in facts if not _follows(fact, found[thing])]:
            yield f"{thing}: had {'; '.join(lost)}, and now has {'; '.join(found[thing]) or 'nothing'}"
    for thing, facts in found.items():
        part = _PART.fullmatch(thing)
        if part and thing not in listed and "optional" not in facts and part[part.lastindex or 0] in listed:
            yield f"{thing}: is new, and must be optional"


def unlisted(listed: Surface, found: Surface) -> Iterator[str]:
    """The lines that the list lacks."""
    for thing, facts in found.items():
        new = [fact for fact in facts if not _follows(fact, listed.get(thing, []))]
        if new or thing not in listed:
            yield line_of(thing, new)


def rewrite(file: Path, lines: Iterable[str], without: Collection[str] = ()) -> None:
    """Remove the lines of the things in `without` from the file, and add `lines`."""
    old = [line for line in file.read_text(encoding="utf-8").splitlines() if line.partition(": ")[0] not in without]
    head = [line for line in old if line.startswith("#")]
    file.write_text("\n".join([*head, *sorted({*old, *lines} - {*head, ""}), ""]), encoding="utf-8")
