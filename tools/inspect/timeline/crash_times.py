"""Date a crash by everything that the disks of its group know.

A crash writes nothing, so it is an interval. It begins at the peer's last *sign of life*, and ends at its next start. A sign
of life is a line of its journal, an entry that it has created or stored, a heartbeat that it has sent or answered, or the
start of a peer that has then followed it.

**The rule**: silence proves no death, since a peer may be paused or cut off. So a lost connection or an election gives only
a *likely* end of the interval.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Sequence
from math import inf
from typing import NamedTuple

from shardkv.raftlog.config import ELECTION_MOST_MS, RaftConfig
from shardkv.raftlog.journal_lines import LAST_ANSWER, LAST_HEARTBEAT, UNREACHABLE, Cause
from shardkv.tools.inspect.cluster.peer_traces import PeerTrace
from shardkv.tools.inspect.text.formatting import Row, format_time
from shardkv.tools.inspect.timeline.event import Event
from shardkv.tools.inspect.timeline.event_reasons import parse_line_numbers

DETECTION_MS = round(1000 * RaftConfig().idle_heartbeat_s) + 2 * ELECTION_MOST_MS
"""A running follower misses its leader within this time, whatever its settings."""


class _MissedContact(NamedTuple):
    """When another peer has missed a peer, and in which way."""

    time_ms: int
    words: str


class CrashEvidence:
    """What the `disks` of one group, old ones included, say about each other's lives."""

    def __init__(self, disks: Sequence[PeerTrace]) -> None:
        self._disks = disks
        self._led_until: dict[int, int] = defaultdict(int)
        """By term: the last time at which its leader is known to have run."""
        self._answers: dict[tuple[int, int], list[tuple[int, int]]] = defaultdict(list)
        """By peer and incarnation: the time of a leader's line, and the sign of life in it."""
        self._missed: dict[int, list[_MissedContact]] = defaultdict(list)
        self._given_up: dict[int, int] = {}
        """By term: when the first follower has stopped waiting for its leader."""
        self._heartbeats_from = inf
        """The first term of which a last heartbeat is recorded."""
        for disk in disks:
            for run in (*disk.kept, *disk.runs):
                self._led_until[run["term"]] = max(self._led_until[run["term"]], run["to_ms"])
            self._read_journal(disk)

    def _read_journal(self, disk: PeerTrace) -> None:
        """Collect what one journal says about the lives of other peers."""
        followed = None
        started_ms = 0
        for line in disk.journal:
            name, term, peer, time_ms = line["name"], line["term"], line["peer"], int(line["time_ms"])
            if name == "start":
                started_ms = time_ms
            elif name == "follow" and peer is not None:
                # The line names a leader. Without a `peer`, it would only say that this peer has stepped down.
                followed = line["boot"], term
                # The leader's message may have waited in a socket, but no socket is older than its process.
                # The line's own time is the earlier one only if the clock was set back.
                self._led_until[term] = max(self._led_until[term], min(started_ms, time_ms))
            # It has given up on a leader only if it followed one in this run: a restart says nothing of the leader.
            elif name == "pre-candidate" and followed == (line["boot"], term):
                self._given_up[term] = min(self._given_up.get(term, time_ms), time_ms)
            elif name == UNREACHABLE:
                self._missed[peer].append(_MissedContact(time_ms, f"{disk.name} could not reach it"))
            # `peer` led the term before, and may be the candidate itself. The other causes of an election, a hand-over
            # and a start, do not mean that a leader was missed.
            elif name in (Cause.DEAD_LEADER, Cause.TIMEOUT) and peer != disk.head.peer:
                self._missed[peer].append(_MissedContact(time_ms, f"{disk.name} began an election to succeed it"))
            elif numbers := parse_line_numbers(name, LAST_HEARTBEAT):
                # The group's time may be ahead of the wall clocks, but no heartbeat arrives before it is sent.
                self._led_until[term] = max(self._led_until[term], min(numbers[0], time_ms))
                self._heartbeats_from = min(self._heartbeats_from, term)
            elif numbers := parse_line_numbers(name, LAST_ANSWER):
                # The numbers are the follower's incarnation, and when the heartbeat that it answered was sent.
                self._answers[peer, numbers[0]].append((time_ms, numbers[1]))

    def crash(self, disk: PeerTrace, run: Sequence[Row], restart_ms: int | None) -> Event:
        """Return the crash that ends `run`, the journal lines of one start. `restart_ms` is the disk's next start."""
        last = run[-1]
        end_ms = self._replaced_at(disk) if restart_ms is None else restart_ms
        proved_ms = max(last["time_ms"], min(max(self._signs_of_life(disk, run, end_ms), default=0), end_ms))
        since_ms = int(max(proved_ms, min(self._estimate_last_heartbeat(run), end_ms)))
        missed = min((one for one in self._missed[disk.head.peer] if since_ms <= one.time_ms < end_ms), default=None)
        when = "after this" if restart_ms is None else f"between this and its next start at {format_time(restart_ms)}"
        text = f"crashed or was killed {when} (start {last['boot']}, no stop is recorded)"
        if since_ms > proved_ms:
            text += "; or earlier, if its followers were paused"
        if missed:
            text += f"; probably before {missed.words} at {format_time(missed.time_ms)}"
        return Event(
            since_ms,
            disk.name,
            disk.gid,
            "crash",
            last["term"],
            text,
            until_ms=restart_ms,
            boot=last["boot"],
            likely_until_ms=missed.time_ms if missed else None,
            is_interval=True,
        )

    def _signs_of_life(self, disk: PeerTrace, run: Sequence[Row], end_ms: float) -> Iterator[int]:
        yield from (self._led_until[term] for term in _terms_led(run))
        answers = self._answers[disk.head.peer, disk.head.incarnation]
        yield from (sent_ms for noted_ms, sent_ms in answers if noted_ms < end_ms)
        if run[-1] is disk.journal[-1]:  # for an earlier run, the next start has put this time into the line "alive"
            yield from (entries["to_ms"] for entries in (*disk.kept, *disk.runs))

    def _estimate_last_heartbeat(self, run: Sequence[Row]) -> int:
        """Estimate a leader's last heartbeat for releases before 0.10.0, which have not recorded it."""
        terms = (term for term in _terms_led(run) if term < self._heartbeats_from)
        return max((self._given_up.get(term, 0) - DETECTION_MS for term in terms), default=0)

    def _replaced_at(self, disk: PeerTrace) -> float:
        """Return the first time on a later disk of this peer. What others say of the peer after that is not about `disk`."""
        head = disk.head
        later = (one for one in self._disks if one.head.peer == head.peer and one.head.incarnation > head.incarnation)
        return min((float(one.journal[0]["time_ms"]) for one in later if one.journal), default=inf)


def _terms_led(run: Sequence[Row]) -> list[int]:
    return [line["term"] for line in run if line["name"] == "leader"]
