"""Compare the log/ of a running peer with its Raft core. Each difference says what a crash would leave.

**The rule**: a writer's thread may be ahead of the core. So compare only what no running save or compaction can change.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator, Sequence

from shardkv.raftlog.log import LogView
from shardkv.raftlog.state import CoreState
from shardkv.raftlog.storage import read_hard_state_copies, read_snapshot_install_intent, read_start_count
from shardkv.raftlog.types import ZERO_LOG_ID, Entry, HardState, LogId
from shardkv.store.engine import ReadTxn
from shardkv.tools.inspect.text.formatting import format_position
from shardkv.tools.testkit.audit.facts import (
    Facts,
    abridge_to_differences,
    format_membership,
    format_voting_mode,
    vote_facts,
)


def fact_differences(found: Facts, expected: Facts) -> Iterator[str]:
    """Yield a description of each fact that is in both `found` and `expected`, with different values."""
    for name, words in expected.items():
        if found.get(name, words) != words:
            wrong, right = abridge_to_differences(found[name], words)
            yield f"its {name} would be {wrong}, not {right}"


def entries_between(log: LogView, above: int, upto: int) -> Sequence[Entry]:
    """Return the entries with above < index <= upto."""
    return log.slice(above + 1, upto, sys.maxsize)


def raft_core_differences(restarted: CoreState, live: CoreState) -> Iterator[str]:
    """Compare the core that a start would build with the one that runs."""
    if live.durability.hard_durable:
        yield from fact_differences(_hard_state_facts(restarted), _hard_state_facts(live))
    if restarted.needs_snapshot and not live.needs_snapshot:
        yield "it would have no state"
    stable = live.durability.stable
    if restarted.log.last.index < stable or (_has_no_pending_save(live) and restarted.log.last != live.log.last):
        yield f"its log would end at {format_position(restarted.log.last)}, not at {format_position(live.stable_id())}"
    elif restarted.commit > live.commit:
        yield f"it would take entry {restarted.commit} for committed, but knows that only of entry {live.commit}"
    else:
        base, last = max(restarted.log.base.index, live.log.base.index), max(stable, restarted.commit)
        yield from fact_differences(_log_base_facts(restarted.log, base), _log_base_facts(live.log, base))
        pairs = zip(entries_between(restarted.log, base, last), entries_between(live.log, base, last), strict=True)
        yield from (f"its entry {format_position(known.id)} would differ" for stored, known in pairs if stored != known)
        if _has_no_pending_save(live) and restarted.membership != live.membership:
            yield from fact_differences(
                *({"members": format_membership(core.membership)} for core in (restarted, live))
            )


def log_record_differences(log: ReadTxn, live: CoreState, highest: LogId) -> Iterator[str]:
    """Yield what is wrong with the records in `log` that the Raft core does not expose, most of which only a repair
    needs. `highest` is an entry that has been durable."""
    copies, _ = read_hard_state_copies(log)
    # A save during an installation stores no end, and it stays so until the next save.
    right_ends = (live.log.last, ZERO_LOG_ID) if live.snapshots_installed else (live.log.last,)
    if len(copies) != 2 or copies[0] != copies[1]:
        yield "it would not have two equal copies of its term and vote"
    elif copies[0].highest < highest:
        yield f"a repair would not know that it has once stored entry {format_position(highest)}"
    elif _has_no_pending_save(live) and live.log.last != live.log.base and copies[0].log_end not in right_ends:
        yield f"a repair would not know that its log has reached {format_position(live.log.last)}"
    if read_snapshot_install_intent(log) is not None:
        yield "it would take a finished installation of a snapshot for unfinished"
    if (starts := read_start_count(log)) != live.boot:
        yield f"it would count {starts} earlier starts, not {live.boot}"


def _has_no_pending_save(core: CoreState) -> bool:
    return core.durability.in_flight is None and core.durability.dirty is None


def _hard_state_facts(core: CoreState) -> Facts:
    # Not `core.hard`: it builds what is saved, so its mistake would be on both sides.
    hard = HardState(core.term, core.vote, core.commit, core.mode, core.recover_to)
    return vote_facts(hard) | {"mode": format_voting_mode(hard)}


def _log_base_facts(log: LogView, index: int) -> Facts:
    return {
        f"term at entry {index}": str(log.term_at(index)),
        f"members at entry {index}": format_membership(log.membership_at(index)),
    }
