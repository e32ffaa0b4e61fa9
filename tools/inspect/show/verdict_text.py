"""A verdict in words, for the terminal and for the page."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

from shardkv.tools.inspect.judge.findings import TOGETHER, Finding, SeenPeer, Verdict, listed
from shardkv.tools.inspect.words import counted, position

COLUMNS = ("peer", "state", "term", "last entry", "committed")
NAMED_MAX = 4
HEADS = {"fault": "FAULT", "unchecked": "NOT CHECKED", "note": "note"}
_RESERVATIONS = {
    "accepted-loss": "a loss was accepted",
    "not-served": "some shards are not served",
    "not-read": "some directories were not read",
}


def headline(verdict: Verdict) -> str:
    """The result in one line: the faults, then what has no service, what is unfinished, and what was given up."""
    kinds = {found.kind for found in verdict.findings}
    if verdict.result == "faulty":
        faults = sum(found.severity == "fault" for found in verdict.findings)
        words = [f"{counted(faults, 'fault')}.", *[f"Look at {listed(verdict.suspects)}."] * bool(verdict.suspects)]
    elif verdict.result == "partial":
        seen = any(peer.gid is not None for peer in verdict.peers)
        words = ["Not everything was checked. What was seen shows no fault." if seen else "Nothing could be checked."]
    elif "accepted-loss" in kinds:
        words = ["No fault."]
    elif "unreadable" in kinds:
        words = ["Fine: the logs and states that were read show no loss. Some of the recent past is unreadable."]
    elif "not-read" in kinds:
        words = ["Fine: the disks that were read show no loss."]
    else:
        words = ["Fine: everything was seen and checked, and the disks show no loss."]
    if any(found.kind == "unfinished" and found.severity == "fault" for found in verdict.findings):
        words.append("An operation waits for you.")
    elif "unfinished-change" in kinds:
        words.append("A change is not finished.")
    told = (found.text for found in verdict.findings if found.kind in ("not-served", "accepted-loss"))
    return " ".join([*words, *(f"{text[0].upper()}{text[1:]}." for text in told)])


def heading(verdict: Verdict) -> tuple[str, bool | None]:
    """The `headline` in a few words, and whether that is bad news. None if it is neither good nor bad."""
    kinds = {found.kind for found in verdict.findings}
    words = {"fine": [], "partial": ["partly checked"], "faulty": ["faulty"]}[verdict.result]
    words += [text for kind, text in _RESERVATIONS.items() if kind in kinds and verdict.result != "faulty"]
    if verdict.result == "fine" and "unreadable" in kinds:
        words.append("some history is unreadable")
    return ("; ".join(words).capitalize(), verdict.result == "faulty" or None) if words else ("Fine", False)


def what_was_seen(verdict: Verdict) -> str:
    """Which places were read, and which of their entries were not compared."""
    read = [peer for peer in verdict.peers if peer.gid is not None]
    if verdict.cluster is None and len(read) == 1 and read[0].last is None:
        return f"Read the folder {read[0].place}."
    groups = sorted({peer.gid for peer in read if peer.gid is not None})
    text = f"Read {counted(len(read), 'peer')}"
    text += f" of group{'s' * (len(groups) > 1)} {listed(groups)}" if groups else ""
    text += f", cluster {verdict.cluster[:8]}" if verdict.cluster else ""
    text += "" if verdict.configuration is None else f". Configuration {verdict.configuration} is in force"
    return f"{text}." + "".join(f" In {gap}." for gap in verdict.gaps)


def cells(peer: SeenPeer, verdict: Verdict) -> tuple[str, ...]:
    """A row under `COLUMNS`."""
    state = "not usable" if peer.running is None else "running" if peer.running else "stopped"
    state += ", suspect" if peer.name in verdict.suspects else ""
    numbers = (peer.term, peer.last and position(peer.last), peer.committed)
    return peer.name, state, *("-" if number is None else str(number) for number in numbers)


def title(found: Finding, verdict: Verdict) -> str:
    """The finding with its place."""
    names = {peer.place: peer.name for peer in verdict.peers}
    place = names.get(found.place) or (Path(found.place).name if found.kind == "missing" else found.place)
    return found.text if found.text.startswith(found.place) or found.place == TOGETHER else f"{place}: {found.text}"


def details(found: Finding) -> Iterator[tuple[str, str]]:
    """What else there is to say: a word, and a text."""
    yield from (("evidence", text) for text in found.evidence)
    if found.cause:
        yield "likely cause", found.cause
    if found.advice:
        yield "what to do", found.advice


def _crashes(counts: dict[str, int]) -> str:
    """Say how many crashes the journals record. The peers are named if they are few."""
    named = f": {listed(f'{count} of {name}' for name, count in counts.items())}" if counts else ""
    who = named if len(counts) <= NAMED_MAX else f" on {len(counts)} peers"
    return f"The journals record {counted(sum(counts.values()), 'crash', 'crashes')}{who}."


def lines(verdict: Verdict) -> Iterator[str]:
    """All of it, for a terminal."""
    yield headline(verdict)
    spaced = True
    for found in verdict.findings:
        more = list(details(found))
        yield from [""] * (spaced or bool(more))
        yield f"{HEADS[found.severity]}  {title(found, verdict)}"
        yield from (f"  {word + ':':<14}{text}" for word, text in more)
        spaced = bool(more)
    yield ""
    yield what_was_seen(verdict)
    if any(peer.crashes is not None for peer in verdict.peers):
        yield _crashes({peer.name: peer.crashes for peer in verdict.peers if peer.crashes})
    if any(peer.last for peer in verdict.peers):
        rows = [COLUMNS, *(cells(peer, verdict) for peer in verdict.peers)]
        widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
        for row in rows:
            yield "  " + "  ".join(map(str.ljust, row, widths)).rstrip()
