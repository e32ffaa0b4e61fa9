"""The changes of the configuration as `shardkv.disks` returns them: who asked, which entries, and on which disks."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from types import MappingProxyType

from shardkv.places import peer_name
from shardkv.raftlog.authors import LEADER_AUTHOR
from shardkv.tools.inspect.cluster.group_history import GroupHistory
from shardkv.tools.inspect.cluster.peer_traces import PeerTrace
from shardkv.tools.inspect.messages.configs import (
    ChangeLocation,
    ChangeStatus,
    ConfigChange,
    Configuration,
    ShardMove,
    shard_config_of,
)
from shardkv.tools.inspect.messages.json_lines import ConfigRecord, TokensRecorded
from shardkv.tools.inspect.text.fixed_phrases import SPECIAL_AUTHOR_NAMES
from shardkv.tools.inspect.timeline.config_history import config_writes


def config_changes(controllers: GroupHistory, configs: Sequence[Configuration]) -> Iterator[ConfigChange]:
    """Yield the change that led to each of `configs`, which are from `config_history.configurations`."""
    by_num = {config.num: config for config in configs}
    posts = _posts(controllers, by_num)
    writes = [(put, committed) for put, committed in config_writes(controllers) if put.record == "current"]
    ends = {put.num: put for put, committed in reversed(writes) if committed == "yes"}
    # If the other peers have compacted its index in a later term, nothing shows whether that term's leader kept such
    # an entry, or wrote its own.
    doubtful_ends = [put for put, committed in writes if committed == "unknown" and put.num not in ends]
    leaders, authors = _leaders(controllers), _author_names(controllers)
    voters = _voters(controllers)
    logged = {name: _logged_writes(trace) for name, trace in controllers.traces.items()}
    refused = {record.num for trace in controllers.traces.values() for record in trace.stored if record.why}
    for config in configs:
        post, end = posts.get(config.num), ends.get(config.num)
        status: ChangeStatus = "running"
        if config.finished:
            # A cancel that comes after the last shard has moved changes nothing, and the request succeeds.
            status = "cancelled" if config.stayed or config.num in refused else "in-force"
        entry = end if config.finished else post
        candidates = {(put.term, put.index) for put in doubtful_ends if put.num == config.num}
        peers: dict[str, ChangeLocation] = dict.fromkeys(voters, "unknown")
        for name, trace in controllers.traces.items():
            if entry and (entry.term, entry.index) in logged[name]:
                peers[name] = "log"
            else:
                peers[name] = _location_outside_log(trace, config, may_be_logged=bool(candidates & logged[name]))
        old_groups = by_num[config.previous].groups if config.previous in by_num else {}
        known = config.moves_known
        yield ConfigChange(
            num=config.num,
            configuration=shard_config_of(config),
            joined=tuple(sorted(map(int, config.groups.keys() - old_groups.keys()))) if known else None,
            left=tuple(sorted(map(int, old_groups.keys() - config.groups.keys()))) if known else None,
            moves=tuple(ShardMove(move.shard, move.source, move.target) for move in config.moves) if known else None,
            status=status,
            committed=config.committed,
            request=config.request or None,
            by=authors.get(post.token, post.token) if post and post.token is not None else None,
            posted_index=post.index if post else None,
            posted_term=post.term if post else None,
            posted_leader=leaders.get(post.term) if post else None,
            in_force_index=end.index if end else None,
            in_force_term=end.term if end else None,
            in_force_leader=leaders.get(end.term) if end else None,
            peers=MappingProxyType(dict(sorted(peers.items()))),
        )


def _posts(controllers: GroupHistory, configs: Mapping[int, Configuration]) -> dict[int, ConfigRecord]:
    """Return the write that posted each change, by number."""
    writes = [(put, committed) for put, committed in config_writes(controllers) if put.record == "next"]
    # All later records of a change repeat the time at which it began. A post that is made again has a new one.
    begun = {(put.num, put.begun_ms) for put, committed in writes if committed == "yes"}
    for trace in controllers.traces.values():
        begun.update((past.num, past.time_ms) for past in trace.stored)
        begun.update((state["next"]["num"], state["next"]["begun_ms"]) for state in trace.current if state.get("next"))
    posts: dict[int, ConfigRecord] = {}
    for put, committed in writes:
        if committed == "no" or (config := configs.get(put.num)) is None or put.request != config.request:
            continue
        # `next` is written again to allow installs, and to cancel. Only a repair allows its installs in the post.
        is_post = not put.cancelled and (config.repair or not put.installs)
        # A client with a session may have sent the same put twice.
        took_effect = committed == "yes" or (not put.client and (put.num, put.begun_ms) in begun)
        if is_post and (took_effect or not config.committed):
            posts.setdefault(put.num, put)
    return posts


def _leaders(controllers: GroupHistory) -> dict[int, str]:
    """Return the name of each term's leader. The journals usually reach further back than a term's first entry."""
    lines = (line for trace in controllers.traces.values() for line in trace.journal)
    named = (line for line in lines if line.name in ("leader", "follow"))
    # A peer may follow without knowing whom.
    noted = {line.term: line.peer for line in named if line.peer is not None}
    return {term: peer_name(0, peer) for term, peer in (noted | controllers.leaders).items()}


def _author_names(controllers: GroupHistory) -> dict[str, str | None]:
    """Return the value of `ConfigChange.by` for each author that has a name, by the author in hex."""
    names: dict[str, str | None] = {token.hex(): name for token, name in SPECIAL_AUTHOR_NAMES.items()}
    for event, _ in controllers.entry_events:
        if isinstance(event, TokensRecorded):
            names |= event.names
    # Before 2.0.0 the leader wrote every post as its own, whoever had asked.
    return names | {LEADER_AUTHOR.hex(): None}


def _voters(controllers: GroupHistory) -> list[str]:
    """Return the names of the voters in the newest log, whether their disks were read or not."""
    newest = max((trace.head for trace in controllers.traces.values()), key=lambda head: head.last)
    return [peer_name(0, peer) for peer, _ in (newest.shape.voters if newest.shape else newest.voters)]


def _logged_writes(trace: PeerTrace) -> set[tuple[int, int]]:
    """Return the (term, index) of each write of a configuration in a peer's log. The recent past does not count,
    because a restart does not use it."""
    events = (event for event in trace.entry_events if isinstance(event, ConfigRecord))
    return {(event.term, event.index) for event in events if event.index > trace.base}


def _location_outside_log(trace: PeerTrace, config: Configuration, *, may_be_logged: bool) -> ChangeLocation:
    """Return where a peer has the change to `config`, given that the entry was not found in its log."""
    for state in trace.current:
        stored = state if config.finished else state.get("next")
        if stored and stored["num"] >= config.num:
            return "snapshot"
    # It may also be in a state or in entries that cannot be read.
    return "unknown" if may_be_logged or trace.gaps or not trace.current else "missing"
