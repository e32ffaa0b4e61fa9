"""The resolution of run names in the format of release 0.11.0, which have no token, to names with a token.

That release named a run without a session by the client 0 alone, although each token had runs of its own. The two times
in a name are those of the run's first and last write, so the log shows which token made the run.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from shardkv.tools.inspect.cluster.group_history import GroupHistory
from shardkv.tools.inspect.history.write_run_names import RunName
from shardkv.tools.inspect.history.write_runs import LoggedWrite, WriteRun
from shardkv.tools.inspect.history.writers import WriteSender


class ResolvedRunName(NamedTuple):
    """The full run `names`, with tokens, that one name given by the user resolves to.

    If `is_certain` is false, the given name is ambiguous: it means only one of `names`. `names` is empty if the disks
    do not show which token made the run.
    """

    names: Sequence[RunName]
    is_certain: bool = True


class TokenlessRunNameResolver:
    """A `WriteObserver` that works out which token's run is meant by each run name that has no token.

    It must see the writes to all keys, because the undo's `prefix` may hide the writes at a name's first and last time.
    """

    def __init__(self, names: Sequence[RunName], prefix: bytes, since_ms: int, until_ms: float) -> None:
        self.clients: list[int] = []
        self._given = Counter(names)
        self._prefix, self._since_ms, self._until_ms = prefix.hex(), since_ms, until_ms
        old = [name for name in self._given if name.writer.lacks_token]
        self._ends: dict[RunName, dict[WriteSender, set[int]]] = {name: {} for name in old}
        """For each name without a token, and each writer that it covers: which of the name's two times that writer
        wrote at."""
        self._selected: dict[RunName, dict[WriteSender, set[int]]] = {name: {} for name in old}
        """For each name without a token, and each writer that it covers: the times of the writes that the undo's
        filters select."""

    def on_group_read(self, group: GroupHistory, after_ms: int | None) -> None:
        """Do nothing, because the undo reads the groups again and reports their gaps itself."""

    def on_write(self, run: WriteRun, write: LoggedWrite) -> None:
        """Record `write` as evidence for each name without a token that covers it."""
        for name in self._ends:
            if not name.covers_for_any_prefix(run, write):
                continue
            self._ends[name].setdefault(run.writer, set()).update({write.time_ms} & {name.first_ms, name.last_ms})
            has_prefix = any(key.startswith(self._prefix) for key, _, _ in write.changes[-1])
            if has_prefix and self._since_ms <= write.time_ms <= self._until_ms:
                self._selected[name].setdefault(run.writer, set()).add(write.time_ms)

    def meanings(self) -> Mapping[RunName, ResolvedRunName]:
        """Return the full names that each given name resolves to. Call this after all writes have been observed."""
        candidates = {name: self._candidates(name) for name in self._given}
        # Runs of several tokens can have one name. Whoever gives it once for each of them means them all.
        certain = [one for name, names in candidates.items() if len(names) <= self._given[name] for one in names]
        meanings = {}
        for name, names in candidates.items():
            undecided = [one for one in names if one not in certain and self._adds_writes(name, one, certain)]
            meanings[name] = ResolvedRunName(names, is_certain=len(undecided) <= 1)
        return meanings

    def _candidates(self, name: RunName) -> list[RunName]:
        """Return a copy of `name` for each writer whose writes best match the name's first and last time.

        Return [`name`] if it has a token or covers no write, and [] if it covers writes but none at either time.
        """
        ends = self._ends.get(name, {})
        best = max(map(len, ends.values()), default=0)
        if ends and not best:
            # The run's first and last write are not on these disks, so the writes between them may be anybody's.
            return []
        return [name._replace(writer=writer) for writer, times in ends.items() if len(times) == best] or [name]

    def _adds_writes(self, old: RunName, candidate: RunName, certain: Sequence[RunName]) -> bool:
        """Return whether a candidate for an old name selects writes that the `certain` names do not."""
        others = [name for name in certain if (name.kind, name.writer) == (candidate.kind, candidate.writer)]
        times = self._selected[old].get(candidate.writer, ())
        return any(not any(name.first_ms <= time_ms <= name.last_ms for name in others) for time_ms in times)
