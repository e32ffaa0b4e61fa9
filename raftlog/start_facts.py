"""What a start found on the peer's own disk. It is a line of the journal, right after "start".

Older releases refuse a line with more items, but take any name. So the facts are JSON in the name.
"""

from __future__ import annotations

import json
from contextlib import suppress
from typing import NamedTuple

START_FACTS_LINE_PREFIX = "start facts: "
"""How the line's name begins. It is on disk, as are the names of the fields."""
MAX_REPAIR_NOTES = 10


class StartFacts(NamedTuple):
    """What one start has found.

    `clean` says that the previous run stopped cleanly. The start applies `replayed` entries to the state at the index
    `snapshot`, which is None if the peer must wait for a leader's snapshot. Its log ends at `last`. A controller then
    has the configuration `configuration_num`, and maybe the `unfinished_change`; `problem` says why those are not
    known.
    """

    clean: bool
    snapshot: int | None
    replayed: int
    last: int
    repaired: tuple[str, ...] = ()
    configuration_num: int | None = None
    unfinished_change: int | None = None
    problem: str = ""

    def name(self) -> str:
        """Return the name of the journal line with these facts."""
        notes = [f"{note:.200}" for note in self.repaired[:MAX_REPAIR_NOTES]]
        notes += [f"{more} more"] if (more := len(self.repaired[MAX_REPAIR_NOTES:])) else []
        return START_FACTS_LINE_PREFIX + json.dumps(self._asdict() | {"repaired": notes}, separators=(",", ":"))


def parse_start_facts(name: str) -> StartFacts | None:
    """Decode the result of `StartFacts.name`, without the fields of later releases. Return None for any other line."""
    with suppress(ValueError, TypeError, KeyError, RecursionError):
        fields = json.loads(name.removeprefix(START_FACTS_LINE_PREFIX))
        facts = StartFacts(*(fields[key] for key in StartFacts._fields))
        if all(type(number) is int for number in (facts.snapshot or 0, facts.replayed, facts.last)):
            return facts._replace(repaired=tuple(map(str, facts.repaired)))
    return None
