"""The findings about one peer: its damage, why it ended, and how it stands in its group."""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path

from shardkv.peer.cut_entries import cut_files
from shardkv.peer.rescue_marker import is_marked, put_back_text
from shardkv.places import log_file, peer_name, rescued_copy, split_name
from shardkv.raftlog.types import REPAIRED, ZERO
from shardkv.shell import command
from shardkv.store.directory import DATA_FILE
from shardkv.tools.inspect.ask.last_words import LastWords
from shardkv.tools.inspect.ask.scope import by_its_name, is_folder, is_served, start_command
from shardkv.tools.inspect.facts import Disk, Problem
from shardkv.tools.inspect.judge.cross_check import OLD_COPY, Group, Log, replacing, went_back
from shardkv.tools.inspect.judge.findings import TOGETHER, Finding, Kind, listed
from shardkv.tools.inspect.judge.member_check import BY_HAND, way_on
from shardkv.tools.inspect.phrases import OWN_MACHINE
from shardkv.tools.inspect.words import clock, counted, position

EVIDENCE_MAX = 10


def damage(disk: Disk, group: Group | None, whole: bool) -> Iterator[Finding]:
    """What `verify` has found in one directory, as one finding with its cause. `whole`: it is in a whole cluster."""
    place, found = str(disk.place), disk.damage
    yield from (Finding("note", "needs-snapshot", place, text) for text in disk.problems if text not in found)
    yield from _cut_entries(disk, group)
    if disk.facts and disk.facts.past_damage:
        advice = "The peer does not need past/, and its group's other peers may have that history."
        yield Finding("note", "unreadable", str(disk.place / "past"), disk.facts.past_damage, advice=advice)
    if not found:
        yield from _rescued(disk)
        if disk.facts is None:
            text = "it runs an older release, which tells only its damage and its committed entries"
            yield Finding("unchecked", "not-compared", place, text, advice="Give its directory instead of its address.")
        elif disk.facts.own_machine:
            yield Finding("unchecked", "not-compared", place, f"{OWN_MACHINE}: only its log and checksums were checked")
        return
    gone = _gone(disk)
    if not disk.opened and not gone:
        yield Finding("unchecked", "unreadable", place, found[0])
        return
    kind, cause = _cause(disk.kind_of(found[0]), gone)
    more = [f"... and {len(found) - 1 - EVIDENCE_MAX} more"] if len(found) > EVIDENCE_MAX + 1 else []
    evidence = (*found[1 : EVIDENCE_MAX + 1], *more)
    yield Finding("fault", kind, place, found[0], (disk.label,), evidence, cause, _advice(disk, group, kind, whole))


def _rescued(disk: Disk) -> Iterator[Finding]:
    """Report a rescued copy in the directory of a peer whose disk could be read."""
    if (copy := rescued_copy(disk.place)) is None:
        return
    place, advice = str(disk.place), f"{put_back_text(copy)}."
    if is_marked(copy):
        text = "its files were deleted, moved or replaced while it ran"
        yield Finding("fault", "missing", place, text, (disk.label,), advice=advice)
    else:
        text = f"{copy.name} was not read, and the peer does not start while that copy is there"
        yield Finding("note", "mixed", place, text, advice=advice)


def _cut_entries(disk: Disk, group: Group | None) -> Iterator[Finding]:
    """Name each file in which a repair has saved entries."""
    if disk.facts is not None and disk.facts.mode == "voter" and not disk.damage:
        worth = "The peer has caught up with a leader since, and does not need the file."
    else:
        worth = "Keep the file until the peer has caught up: it may have the only copy of acknowledged writes."
    for file in cut_files(disk.place):
        text = f"{file.name} has entries that a repair cut off behind damage in the log, perhaps uncommitted"
        advice = f"`{command('shardkv inspect log', file)}` shows them. {worth}"
        if group is not None and _no_log_replaces_cut(disk, group):
            yield Finding(
                "unchecked", "repaired", str(disk.place), f"{text}. No log at hand reaches as far", advice=advice
            )
        else:
            yield Finding("note", "repaired", str(disk.place), text, advice=advice)


def _no_log_replaces_cut(disk: Disk, group: Group) -> bool:
    """Tell whether the peer still lacks entries that may be committed, and that no log of its group has."""
    if disk.facts is None or disk.facts.mode != "recovering":
        return False
    voters = [log for log in group.later if log.shape.counts and not group.learns(log.shape.peer)]
    has_majority = 2 * len(voters) > group.size  # one of a majority has each committed entry
    return not has_majority and all(log.shape.last < disk.facts.recover_to for log in group.later)


def _gone(disk: Disk) -> list[str]:
    """The databases of a peer that have no file, if that is why it cannot be opened."""
    kinds = [kind for kind in ("log", "state") if is_folder(disk.place / kind)]
    is_peer = kinds or (split_name(disk.place.name) and is_folder(disk.place))
    if disk.opened or not is_peer or not all(os.access(disk.place / kind, os.X_OK) for kind in (".", *kinds)):
        return []
    needed = {*kinds, "state", *(["log"] if disk.log_missing or not kinds else [])}
    return sorted(kind for kind in needed if not (disk.place / kind / DATA_FILE).is_file())


def _cause(problem: Problem, gone: list[str]) -> tuple[Kind, str]:
    if gone:
        return (
            "missing",
            f"{listed(f'{kind}/' for kind in gone)} was deleted, or the directory was not copied completely",
        )
    if problem == "two-peers":
        return "mixed", BY_HAND
    if problem in ("old-log", "old-state"):
        return "mixed", "log/ and state/ were copied at different moments, or one of them was put back from an old copy"
    return "damaged", "the disk, or a copy that was interrupted or made while the peer ran"


def _advice(disk: Disk, group: Group | None, kind: str, whole: bool) -> str:
    repair = f"`{command('shardkv inspect repair', disk.place, 'NEW')}` copies what is readable."
    named = split_name(by_its_name(disk.place).name) is not None
    if copy := rescued_copy(disk.place):
        return f"{put_back_text(copy)}."
    if group is None and whole and not named:
        return "No peer has a directory of this name. If it is a copy, move it elsewhere, and inspect again."
    if is_folder(disk.place / "state") and not is_folder(disk.place / "log"):
        repair = f"`{command('shardkv inspect scan', disk.place)}` shows the keys that are readable."
        if not disk.log_missing and (disk.owner is not None or not named):  # a folder or a kvsrv
            return f"No other disk has this data. Keep a copy. Restore a backup, or see what is left: {repair}"
    if group is None and whole:
        return f"No peer of its group can be read. Keep copies. Restore a backup, or see what is left: {repair}"
    if group is None or (len(group.disks) == 1 and group.size != 1 and not whole):
        return (
            f"Keep a copy. If the peer has a group, inspect the whole cluster: the others may have everything. {repair}"
        )
    intact = group.intact
    if group.size <= 1:
        return f"No other peer has this data. Restore a backup, or keep a copy and see what is left: {repair}"
    lost = way_on(replacing(disk), intact, group.size)
    if only_its_state(disk):
        if disk.facts and disk.facts.base and all(_stateless(log) for log in group.logs):
            return "Its log is compacted, and no peer at hand can send it a state. Keep a copy. Put its newest state/ back."
        return "Its log has all its promises. Keep a copy. Start it with its group: it makes a new state."
    if kind == "damaged":
        return f"Keep a copy. Start it with its group: it repairs what it safely can, or refuses to start. {lost}"
    return f"It cannot start like this. Keep a copy. Put its own newest files back. {lost}"


def only_its_state(disk: Disk) -> bool:
    """It is damaged, but its log is not."""
    if gone := _gone(disk):
        return gone == ["state"]
    return bool(disk.damage) and all(disk.kind_of(text) in ("state", "old-state") for text in disk.damage)


def own_log(disk: Disk, words: LastWords | None) -> Iterator[Finding]:
    """The peer's log of events against its disk. The log was read first."""
    facts, place = disk.facts, by_its_name(disk.place)
    if facts is not None and facts.failed and not (words and words.dead):
        yield _failed_commit(disk, facts.failed)
    if words is None:
        return
    if words.unreadable:
        text = f"it cannot be read, so {disk.label} was not compared with it: {words.unreadable}"
        yield Finding("unchecked", "unreadable", str(words.file), text)
    if words.dead and not (facts and facts.running):
        death = words.deaths[-1]
        evidence = (f"{words.file} says so at {clock(death.time_ms)}",)
        advice = f"Remove the cause, then run {start_command(place)}."
        text = f"it ended with an error: {death.why}"
        yield Finding("fault", "died", str(disk.place), text, (disk.label,), evidence, advice=advice)
    if facts is None or facts.shape is None or disk.owner is None or disk.owner.name != place.name:
        return
    if not facts.shape.counts or not facts.boot or disk.damage:  # a new or migrated disk has not written this log
        return
    proof = f"{words.file} has its start number {words.boot} at {clock(words.time_ms)}"
    if words.boot > facts.boot:
        yield went_back(
            disk, f"it went back in time: its disk knows only {counted(facts.boot, 'start')} of {words.boot}", proof
        )
    elif words.boot == facts.boot and words.term > facts.shape.term:
        text = f"it went back in time: it is in term {facts.shape.term}, but it has been in term {words.term}"
        yield went_back(disk, text, f"{proof}, and term {words.term} after that")


def _failed_commit(disk: Disk, databases: Sequence[str]) -> Finding:
    from shardkv.store.data_file import FAILED_FILE  # which imports LMDB

    text = f"it ended with an error: a commit to {listed(f'{name}/' for name in databases)} failed"
    evidence = tuple(f"{disk.place / name / FAILED_FILE} says so" for name in databases)
    cause = "its disk was full, or could not be written"
    if disk.owner is not None and not any(bytes.fromhex(disk.owner.cluster)):  # a folder: its program has got the error
        return Finding(
            "note", "died", str(disk.place), text, (), evidence, cause, "Remove the cause, and open it again."
        )
    advice = f"Nothing that was acknowledged is lost. Remove the cause, then run {start_command(disk.place)}."
    return Finding("fault", "died", str(disk.place), text, (disk.label,), evidence, cause, advice)


def without_logs(disks: Iterable[Disk], words: Mapping[Path, LastWords | None]) -> Iterator[Finding]:
    """Peers of `shardkv serve` write their events wherever the operator sends them."""
    if bare := [disk for disk in disks if words[disk.place] is None and is_served(disk.place)]:
        place = by_its_name(bare[0].place)
        text = f"{counted(len(bare), 'peer')} without a log of events: errors, and starts on old copies, may not show"
        advice = f"Keep all that `shardkv serve` prints, for {place.name} in {log_file(place.parent, place.name)}."
        yield Finding("note", "no-log", TOGETHER, text, advice=advice)


def relapses(group: Group, words: Mapping[Path, LastWords | None]) -> Iterator[Finding]:
    """Peers that have run on an old disk. That disk has gone on since, so only their own logs still show it."""
    told = [(disk, said) for disk in group.disks if (said := words[disk.place]) and said.relapses]
    doubt = ", unless they were new disks whose first start is not in the log"
    for moment in sorted((one.time_ms for _, said in told for one in said.relapses), reverse=True):
        then = [
            (disk, said, one) for disk, said in told for one in said.relapses if one.since_ms <= moment <= one.time_ms
        ]
        evidence = {disk.label: f"{said.file} says at {clock(one.time_ms)}: {one.text}" for disk, said, one in then}
        if 0 < group.size <= len(evidence):  # all were down at one moment, so none can have filled another
            doubt *= any(one.ahead for _, _, one in then)
            text = f"all its peers were started on old copies{doubt}: what was written after those copies is lost"
            advice = (
                "If you have the newer directories, keep them: add their paths to `shardkv inspect lost DIR`, which "
                "lists the lost writes. Putting them back loses what was written since. "
                "If you have restored a backup on purpose, move these files out of logs/."
            )
            yield Finding(
                "fault", "rolled-back", group.place, text, tuple(evidence), tuple(evidence.values()), OLD_COPY, advice
            )
            return
    if group.size and 2 * len(told) > group.size:  # they may have elected a leader before one of them was filled again
        doubt *= 2 * sum(not all(one.ahead for one in said.relapses) for _, said in told) <= group.size
        text = (
            f"most of its peers were started on old copies{doubt}: no disk shows whether acknowledged writes were lost"
        )
        advice = "Compare the latest writes with what your clients know. Then move these peers' files out of logs/."
        yield Finding("unchecked", "went-back", group.place, text, tuple(disk.label for disk, _ in told), advice=advice)
    for disk, said in told:
        last = said.relapses[-1]
        text = f"at {clock(last.time_ms)} it was started on an old copy: {last.text}"
        text += ", unless that was a new disk whose first start is not in its log" * last.ahead
        yield Finding("note", "went-back", str(disk.place), text)


def _stateless(log: Log) -> bool:
    """It needs a snapshot from another peer."""
    if log.facts.applied is not None:
        return log.facts.applied.index < log.facts.base
    unusable = log.disk.facts is not None and log.disk.facts.applied is None
    return log.facts.base > 0 and unusable and only_its_state(log.disk)


def no_state_left(group: Group) -> Iterator[Finding]:
    """Each peer waits for a snapshot that none can send."""
    stateless = [log.label for log in group.later if _stateless(log)]
    if group.size and len(stateless) >= max(group.size, len(group.later)):
        text = "no peer has a state that its log continues: what was compacted is lost"
        cause, advice = (
            "state/ was lost on all peers",
            "Keep copies. Put the newest state/ of one peer back, or restore a backup.",
        )
        yield Finding("fault", "no-state", group.place, text, tuple(stateless), (), cause, advice)


def _was_cut_off(log: Log) -> bool:
    return bool(log.facts.journal) and not log.facts.running and log.facts.journal[-1].name != "stop"


def crashes(groups: Iterable[Group], places: int, words: Mapping[Path, LastWords | None]) -> Iterator[Finding]:
    """The peers that neither run, nor have stopped in good order, nor have ended their last run with an error."""
    died = {place for place, said in words.items() if said and said.dead and said.deaths[-1].ran}
    logs = (log for group in groups for log in group.logs if log.disk.place not in died)
    if crashed := [log.label for log in logs if _was_cut_off(log) and not log.facts.failed]:
        who = f"all {places} peers" if len(crashed) == places > 1 else listed(crashed)
        yield Finding("note", "crashed", TOGETHER, f"{who} crashed or got killed: no stop is recorded")


def or_copied_live(found: Finding, groups: Iterable[Group]) -> Finding:
    """A copy of a running peer looks like a crashed one, and lacks what the later copies have. Nothing tells them apart."""
    unstopped = {log.label for group in groups for log in group.logs if _was_cut_off(log)}
    if found.kind not in ("rolled-back", "old-group") or not found.advice or not unstopped >= set(found.suspects):
        return found
    cause = f"{found.cause}. Or nothing is lost, and these are copies of running peers from different moments"
    advice = f"{found.advice} If they are such copies, inspect the cluster itself, or copy it while it is stopped."
    return replace(found, cause=cause, advice=advice)


def notes(group: Group) -> Iterator[Finding]:
    """What is normal after crashes, but may answer a question."""
    for log in group.logs:
        for kind, text in (*_standing(log, group), *_journal(log)):
            yield Finding("note", kind, str(log.disk.place), text)
    yield from (*_learners(group), *_open_removals(group))


def _learners(group: Group) -> Iterator[Finding]:
    """Those at the end of the newest log, if its last change of members is committed."""
    if (newest := max(group.logs, key=lambda log: log.shape.last, default=None)) is None:
        return
    logs = {log.shape.peer: log for log in group.logs}
    stored = dict(max(group.logs, key=lambda log: log.shape.commit).facts.learners)
    last = stored if newest.facts.last_learners is None else dict(newest.facts.last_learners)
    agreed = last if _has_settled_members(group, newest) else stored
    for peer in sorted(last | agreed):
        name, log = peer_name(group.gid, peer), logs.get(peer)
        if peer not in last or peer not in agreed:
            change = "addition" if peer in last else "promotion" if peer in dict(newest.shape.voters) else "removal"
            yield _open_change(group, newest, change, name)
            continue
        if log is None:
            place, first = group.place, "Start it, unless it runs"
            text = f"{name} is a learner, and does not vote yet: its directory is not at hand"
        else:
            place, first = str(log.disk.place), "Wait" if log.facts.running else "Start it"
            text = "it is a learner, and does not vote yet"
        remove = command("shardkv peer remove", name, dir="DIR")
        advice = f"{first}: it votes when it has caught up. Or give it up: `{remove}`."
        yield Finding("note", "learner", place, text, advice=advice)


def _open_removals(group: Group) -> Iterator[Finding]:
    newest = max(group.logs, key=lambda log: log.shape.last, default=None)
    if newest is not None and not _has_settled_members(group, newest):
        for name in (peer_name(group.gid, peer) for peer in sorted(group.voters - group.needed)):
            yield _open_change(group, newest, "removal", name)


def _has_settled_members(group: Group, log: Log) -> bool:
    """The stored commit index lags, so the logs together may show that the last change of members is committed."""
    at = log.facts.members_at
    return group.commitment.through(log.shape) >= (log.shape.last.index if at is None else at)


def _open_change(group: Group, newest: Log, change: str, name: str) -> Finding:
    text = f"the {change} of {name} is in the log of {newest.label}, but it is not known to be committed"
    keep = "" if change == "addition" else f"Keep the files of {name}: the group may still need it. "
    then = {
        "addition": "run the same `shardkv peer add` again",
        "promotion": f"start {name} too",
        "removal": f"run `{command('shardkv peer remove', name, dir='DIR')}` again",
    }[change]
    return Finding("note", "undecided", group.place, text, advice=f"{keep}Start the peers of the group, and {then}.")


def _standing(log: Log, group: Group) -> Iterator[tuple[Kind, str]]:
    facts, shape, known = log.facts, log.shape, group.commitment
    if facts.mode == "forming":
        yield "forming", "it is new, and does not vote until all peers of its group have answered"
    elif facts.mode == "recovering" and facts.recover_to == ZERO:
        yield "recovering", "it went back in time and knows it: it does not vote until its group has filled it again"
    elif facts.mode == "recovering":
        yield "recovering", f"it does not vote until it has the entries up to {position(facts.recover_to)}"
    if facts.running:
        return
    through = known.through(shape)
    if shape.holds(known.last) is False:
        yield "behind", f"it is behind: its log ends at {position(shape.last)}, and {position(known.last)} is committed"
    if through < shape.last.index:
        entries = (
            f"entries {through + 1} to {shape.last.index} are"
            if through + 1 < shape.last.index
            else f"entry {through + 1} is"
        )
        if known.of(shape.position(through + 1) or ZERO) == "no":
            yield (
                "uncommitted",
                f"its {entries} not committed, and will be dropped: no client was told that they succeeded",
            )
        else:
            yield "undecided", f"it is unknown whether its {entries} committed"


def _journal(log: Log) -> Iterator[tuple[Kind, str]]:
    lines = [line for line in log.facts.journal if line.boot == log.facts.boot]
    space = [line for line in lines if line.name in ("no space", "space again")]
    if space and space[-1].name == "no space":
        yield "no-space", f"it has been short of disk space since {clock(space[-1].time_ms)}: make room"
    elif space:
        yield "no-space", f"it was short of disk space until {clock(space[-1].time_ms)}"
    for line in lines:
        if line.name.startswith(REPAIRED):
            yield "repaired", f"at its last start it {line.name}"
        elif line.name == "went back in time":
            yield "went-back", f"at {clock(line.time_ms)} its leader showed it that it had gone back in time"
