"""Mass deletes and loads: the runs (see `write_runs`) that consist of batches, or of many single deletes."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from shardkv.tools.inspect.history.write_runs import MAX_PAUSE_IN_RUN_MS, HistoriesByGroup, WriteRun, list_runs
from shardkv.tools.inspect.messages.time_query import KeyRange, format_iso_time
from shardkv.tools.inspect.text.formatting import format_noun_with_numbers

MASS_DELETE_MIN_KEYS = 100
"""The number of single deletes from which a run counts as a mass delete, even though it has no batch."""


@dataclass(frozen=True)
class MassWrite:
    """A mass delete or load, as `inspect history --json` shows it. `client` and the keys' common `prefix` are in hex.
    `whole` means that the disks show that it did not begin earlier."""

    kind: str
    client: str
    keys: int
    prefix: str
    groups: list[int]
    first_ms: int
    last_ms: int
    whole: bool

    @classmethod
    def of(cls, run: WriteRun) -> MassWrite:
        """Build a `MassWrite` from `run`."""
        client, groups = f"{run.client:016x}", sorted(run.groups)
        return cls(run.kind, client, run.named, run.prefix.hex(), groups, run.first_ms, run.last_ms, run.whole)

    @property
    def before(self) -> str:
        """The ISO time 1 ms before the mass write began, for use with `--at`."""
        return format_iso_time(self.first_ms - 1)

    @property
    def text(self) -> str:
        """Its description for the user."""
        doubt = "" if self.whole else " (it may have begun earlier: not all entries before it are at hand)"
        unit = "writes" if self.kind == "load" else "keys"  # a load may write the same few keys many times
        writer = f"client {self.client}" if int(self.client, 16) else "writers without a session"
        return (
            f"a mass {self.kind} of {self.keys:,} {unit} in {format_noun_with_numbers('group', self.groups)} by "
            f"{writer}, from {format_iso_time(self.first_ms)} to {format_iso_time(self.last_ms)}{doubt}"
        )


def _is_mass_write(run: WriteRun) -> bool:
    return run.kind in ("delete", "load") and run.named >= (2 if run.is_batch else MASS_DELETE_MIN_KEYS)


def mass_writes_affecting_key(runs: Iterable[WriteRun]) -> list[WriteRun]:
    """Return the mass writes among `runs` that destroyed a value of the queried key, or if there are none, those that
    created the key."""
    own = [run for run in runs if run.to_key and _is_mass_write(run)]
    return [run for run in own if "destroyed" in run.to_key] or own


def mass_writes_in_progress_at(groups: HistoriesByGroup, shards: int, at_ms: int, keys: KeyRange) -> list[MassWrite]:
    """Return the mass writes that are partly done at this time, and may concern these keys."""

    def is_under_way(run: WriteRun) -> bool:
        return run.kind in ("delete", "load") and run.first_ms <= at_ms < run.last_ms

    if not any(
        map(
            is_under_way,
            list_runs(groups, shards, around=(at_ms - MAX_PAUSE_IN_RUN_MS, at_ms + MAX_PAUSE_IN_RUN_MS)).runs,
        )
    ):
        return []  # the usual case, for which the whole past need not be replayed
    runs = (run for run in list_runs(groups, shards).runs if is_under_way(run) and _is_mass_write(run))
    return [MassWrite.of(run) for run in runs if (both := keys.within(run.prefix)).has(both.start)]
