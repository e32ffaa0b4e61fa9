"""The history of the configuration, from the controllers' records and the shard groups' logs."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace

from shardkv.ctrler.refusals import parse_cancel_cause
from shardkv.tools.inspect.cluster.group_history import GroupHistory
from shardkv.tools.inspect.cluster.peer_traces import PeerTrace
from shardkv.tools.inspect.messages.commit_proof import CommitStatus
from shardkv.tools.inspect.messages.configs import Configuration, TimedMove, configuration_from_record
from shardkv.tools.inspect.messages.json_lines import ConfigRecord, MoveStepEvent, RepairsRecorded, from_json
from shardkv.tools.inspect.text.formatting import escape_unprintable
lazy from shardkv.ctrler.repairs import REBUILD_KIND  # which takes long to load

CANCEL_REASON_TEXTS = {
    "yes": "by an operator",
    "accept_loss": "by an operator, who accepts that writes are lost",
    "silence": "a group did not accept its new shards, or has lost its old ones",
}
"""The description of each reason for cancelling a configuration change, keyed by the names in
`config_store.CancelMode`."""


def configurations(groups: Mapping[int, GroupHistory]) -> list[Configuration]:
    """Return all configurations that the controllers' logs and states record, in order of their numbers, each with its
    shard moves if those are known."""
    # Group 0 is the controllers.
    if 0 not in groups:
        return []
    controllers = groups[0]
    traces = list(controllers.traces.values())
    # The stored states come first, because all that they hold is committed. A state that has a change's outcome
    # counts before one that does not have it yet.
    configs = {config.num: config for config in sorted(_stored_configs(traces), key=lambda one: bool(one.cancelled))}
    # The entries that wrote `next` may be compacted. There is no such record before the first change.
    posted = [from_json(ConfigRecord, state["next"]) for one in traces for state in one.current if state.get("next")]
    for change in posted:
        configs.setdefault(change.num, configuration_from_record(change))
    _add_logged_changes(configs, controllers)
    for change in posted:
        config = configs[change.num]
        config.stayed = config.stayed or unmoved_shards(change.shards, config.shards)
        config.cancelled = config.cancelled or CANCEL_REASON_TEXTS.get(change.cancelled, "")
    _mark_configs_made_by_repair(configs, controllers)
    _add_moves(configs, groups)
    return [configs[num] for num in sorted(configs)]


def _add_logged_changes(configs: dict[int, Configuration], controllers: GroupHistory) -> None:
    """Update `configs` from the controllers' log entries, which are more exact than their stored states."""
    writes = [(record, committed) for record, committed in config_writes(controllers) if committed != "no"]
    # Committed writes come first, because the first post of a number counts.
    for record, committed in sorted(writes, key=lambda write: write[1] != "yes"):
        # `next` posts a change, which is shown even while in doubt. The records of its end count only if committed.
        if record.record == "next":
            _apply_write_of_next_change(record, configs, committed == "yes")
        elif committed == "yes":
            _apply_decided_config(
                record, configs.setdefault(record.num, replace(configuration_from_record(record), source="log"))
            )


def _mark_configs_made_by_repair(configs: Mapping[int, Configuration], controllers: GroupHistory) -> None:
    """Mark the configurations that a rebuild, a recovery or a restore has made."""
    records = [entry for entry, _ in controllers.entry_events if isinstance(entry, RepairsRecorded)]
    # Each record lists all repairs. Only the latest counts, since an earlier one may list a repair that was never
    # posted.
    latest = max(records, key=lambda record: (record.term, record.index), default=RepairsRecorded([], []))
    for (kind, num, text), after in zip(latest.made, latest.after, strict=True):
        if num in configs:  # a repair is recorded before its change is posted
            configs[num].repair = kind
            configs[num].note = escape_unprintable(text)
            # The configuration before a rebuild was lost, whatever these controllers had.
            if kind != REBUILD_KIND:
                configs[num].previous = after


def _add_moves(configs: Mapping[int, Configuration], groups: Mapping[int, GroupHistory]) -> None:
    """Fill in the `moves` of each configuration in `configs` whose predecessor is known, with the times of their
    steps."""
    steps = _committed_move_steps(groups)
    for num, config in configs.items():
        # The first configuration needs no predecessor.
        config.moves_known = config.previous == 0 or config.previous in configs
        if not config.moves_known:
            continue
        unowned = [0] * len(config.shards)  # as before the first configuration
        old_owners = configs[config.previous].shards if config.previous else unowned
        for shard, (source, target) in enumerate(zip(old_owners, config.shards, strict=False)):
            if source == target:
                continue
            at_source = steps.get((source, shard, num), {})
            at_target = steps.get((target, shard, num), {})
            install = at_target.get("install")
            in_order = at_source.get("freeze"), at_target.get("chunk"), install, at_source.get("delete")
            # A step has no known time if its entry is not available, or has the time 0.
            times = (None if step is None else step.time_ms or None for step in in_order)
            move = TimedMove(shard, source, target, *times)
            config.moves.append(move if install is None else replace(move, rows=install.rows))


def _committed_move_steps(groups: Mapping[int, GroupHistory]) -> dict[tuple[int, int, int], dict[str, MoveStepEvent]]:
    """Return the committed steps of shard moves, keyed by (group, shard, configuration number) and then by step name.
    If a step was repeated, the first is kept."""
    steps: dict[tuple[int, int, int], dict[str, MoveStepEvent]] = {}
    for gid, group in groups.items():
        for entry, committed in group.entry_events:
            if isinstance(entry, MoveStepEvent) and committed == "yes":
                steps.setdefault((gid, entry.shard, entry.num), {}).setdefault(entry.step, entry)
    return steps


def _stored_configs(traces: Sequence[PeerTrace]) -> Iterator[Configuration]:
    """Yield the configurations in the controllers' states."""
    in_force = max((state["num"] for trace in traces for state in trace.current), default=0)
    for trace in traces:
        for record in trace.stored:
            finished = record.num <= in_force  # a configuration is stored in the history before it comes into force
            # A stored time of 0 is unknown.
            config = replace(configuration_from_record(record), posted_ms=record.time_ms or None, finished=finished)
            config.in_force_ms = (record.end_ms or None) if finished else None
            # `why` is empty unless the change was cancelled. It names no cause if an operator did that.
            config.cancelled = parse_cancel_cause(record.why) or (CANCEL_REASON_TEXTS["yes"] if record.why else "")
            yield config


def _apply_write_of_next_change(record: ConfigRecord, configs: dict[int, Configuration], committed: bool) -> None:
    """Update `configs` for a write of the record `next`, which either posts a change or records a later step of it. The
    log may begin after the post."""
    config = configs.setdefault(record.num, configuration_from_record(record, committed))
    # `next` is written again to allow installs, and to cancel the change. A repair may allow installs in its post
    # already, which then passes for a later step: the time of its post comes from the record, and not from the entry.
    is_post = not record.installs and not record.cancelled
    # Two requests may post one number, and the first counts. The source is "log" once its post was seen here.
    lost_its_race = config.request != record.request
    is_repeated_post = is_post and config.source == "log"
    if lost_its_race or is_repeated_post:
        return
    if is_post:
        config.source = "log"
        config.posted_ms = record.time_ms or None
        config.client = record.client
        # A put outside a client's session has no sequence number.
        config.seq = record.seq if record.client else None
    # A post in doubt is marked by `config.committed`. A cancellation has no such mark, so it must be certain.
    if record.cancelled and committed:
        config.cancelled = CANCEL_REASON_TEXTS[record.cancelled]
        # A change can be cancelled again, to accept a loss. The first time counts.
        config.cancelled_ms = config.cancelled_ms or record.time_ms or None
    config.stayed = unmoved_shards(record.shards, config.shards)


def _apply_decided_config(record: ConfigRecord, known: Configuration) -> None:
    """Update the configuration `known` for a committed write of its record in the history, which decides where the
    shards end up, or of the record `current`, which puts it in force."""
    if record.record == "current":
        known.in_force_ms = record.time_ms or known.in_force_ms
        known.finished = True
    known.stayed = known.stayed or unmoved_shards(known.shards, record.shards)
    # The cancel may be compacted. And a shard stays without one if its keys would belong to no group.
    if known.stayed and not known.cancelled:
        known.cancelled = "not all shards could move"
    known.groups = record.groups
    known.shards = record.shards


def config_writes(group: GroupHistory) -> Iterator[tuple[ConfigRecord, CommitStatus]]:
    """Yield (put, commit status) for each put of a controller record in `group`, except those that the available
    entries show to be refused.

    A put names the version that its controller has read, and versions only grow. So a put is refused if an earlier
    committed put names that version or a later one.
    """
    named_so_far: dict[tuple[str, int], int] = {}
    for put, committed in group.entry_events:
        if isinstance(put, ConfigRecord):
            # Versions are by key. Each old configuration has its own, while `next` and `current` have one each.
            key = put.record, put.num if put.record == "past" else 0
            # A put without a version has no condition.
            if put.version is None or put.version > named_so_far.get(key, -1):
                yield put, committed
                if put.version is not None and committed == "yes":
                    named_so_far[key] = put.version


def unmoved_shards(asked: Sequence[int], decided: Sequence[int]) -> list[int]:
    """Return the shards that a cancelled change, `decided`, gives to another group than was `asked`."""
    return [shard for shard, (wanted, got) in enumerate(zip(asked, decided, strict=False)) if wanted != got]
