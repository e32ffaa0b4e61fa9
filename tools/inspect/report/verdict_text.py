"""The text of a verdict, for the terminal and for the HTML page."""

from __future__ import annotations

from collections.abc import Container, Iterable, Iterator, Sequence

from shardkv.places import parse_peer_name
from shardkv.tools.common.words import join_words, pluralize
from shardkv.tools.inspect.checks.findings import Finding, InspectedPeer, Verdict
from shardkv.tools.inspect.checks.incident import MASS_WRITE_KINDS, Incident, MassWriteIncident, distinct_incidents
from shardkv.tools.inspect.report.finding_blocks import are_all_peers_old, finding_blocks, finding_title
from shardkv.tools.inspect.text.formatting import format_position, format_time

PEER_TABLE_COLUMNS = ("peer", "state", "term", "last entry", "committed")
MAX_CRASHED_PEERS_NAMED = 4
MAX_INCIDENTS_LISTED = 4
SEVERITY_LABELS = {"fault": "FAULT", "unchecked": "NOT CHECKED", "note": "note"}
_HEADLINE_CAVEATS = {
    "accepted-loss": "a loss was accepted",
    "not-served": "some shards are not served",
    "not-read": "some directories were not read",
}


def headline(verdict: Verdict) -> str:
    """Return the verdict's one-line summary: the result, then any unfinished operation, unserved shards and accepted
    data loss."""
    kinds = {finding.kind for finding in verdict.findings}
    sentences = [_format_result(verdict, kinds)]
    # "unfinished" is a step of an operator's procedure, and a fault once it is due. An "unfinished-change" of the
    # configuration is normally finished by the controllers themselves.
    if any(finding.kind == "unfinished" and finding.severity == "fault" for finding in verdict.findings):
        sentences.append("An operation waits for you.")
    elif "unfinished-change" in kinds:
        sentences.append("A change is not finished.")
    # These are only notes, so the result alone would hide them.
    reservations = (finding.text for finding in verdict.findings if finding.kind in ("not-served", "accepted-loss"))
    return " ".join([*sentences, *(f"{text[0].upper()}{text[1:]}." for text in reservations)])


def _maybe_rolled_back(verdict: Verdict) -> list[str]:
    # A note about a rollback that is certain, and that the peer's group has made up for, has no suspects.
    return [name for finding in verdict.findings if finding.kind == "went-back" for name in finding.suspects]


def _format_result(verdict: Verdict, kinds: Container[str]) -> str:
    """Return the sentence that states the verdict's result, claiming no more than was checked. `kinds` are the kinds of
    its findings."""
    if verdict.result == "faulty":
        faults = pluralize(sum(finding.severity == "fault" for finding in verdict.findings), "fault")
        # A fault may point to no particular directory.
        return f"{faults}. Look at {join_words(verdict.suspects)}." if verdict.suspects else f"{faults}."
    if doubted := _maybe_rolled_back(verdict):
        return f"No fault is proven, but {pluralize(len(doubted), 'peer')} may have gone back in time."
    if verdict.result == "partial":
        # A place that could not be read has no group.
        any_read = any(peer.gid is not None for peer in verdict.peers)
        return "Not everything was checked. What was seen shows no fault." if any_read else "Nothing could be checked."
    if "accepted-loss" in kinds:  # it is not a fault, but "no loss" would be false
        return "No fault."
    # Only damage in past/ gets here. Anything else that is unreadable makes the result partial or faulty.
    if "unreadable" in kinds:
        return "Fine: the logs and states that were read show no loss. Some of the recent past is unreadable."
    return "Fine: the disks that were read show no loss."


def short_headline(verdict: Verdict) -> tuple[str, bool | None]:
    """Return the `headline` in a few words, and whether that is bad news (None if it is neither good nor bad)."""
    kinds = {found.kind for found in verdict.findings}
    words = {"fine": [], "partial": ["partly checked"], "faulty": ["faulty"]}[verdict.result]
    words += [text for kind, text in _HEADLINE_CAVEATS.items() if kind in kinds and verdict.result != "faulty"]
    if verdict.result == "fine" and "unreadable" in kinds:
        words.append("some history is unreadable")
    if verdict.result != "faulty" and _maybe_rolled_back(verdict):
        words.append("some peers may have gone back in time")
    return ("; ".join(words).capitalize(), verdict.result == "faulty" or None) if words else ("Fine", False)


def describe_coverage(verdict: Verdict) -> str:
    """Return sentences that say which peers were read, how far logs/ and their journals reach, and which of their
    entries were not compared."""
    # A place that could not be read has no group.
    read = [peer for peer in verdict.peers if peer.gid is not None]
    # A folder of `shardkv.open` has neither a cluster nor a log (`last`). Several folders are counted like peers.
    if verdict.cluster is None and len(read) == 1 and read[0].last is None:
        return f"Read the folder {read[0].place}."
    groups = sorted({peer.gid for peer in verdict.peers if peer.gid is not None})
    peer_count = _count_peers(read, verdict)
    text = f"Read {pluralize(peer_count, 'peer')}"
    if peer_count < len(read):
        text += f" ({len(read)} disks)"
    if groups:  # none if nothing could be read
        noun = "groups" if len(groups) > 1 else "group"
        text += f" of {noun} {join_words(groups)}"
    if verdict.cluster:
        text += f", cluster {verdict.cluster[:8]}"
    if verdict.configuration is not None:  # only a controller's disk records it
        text += f". Configuration {verdict.configuration} is in force"
    return " ".join(filter(None, [f"{text}.", verdict.logs, verdict.trimmed, *(f"In {gap}." for gap in verdict.gaps)]))


def _count_peers(disks: Iterable[InspectedPeer], verdict: Verdict) -> int:
    """Return how many different peers these disks belong to. A peer that was replaced has several disks."""
    # Folders of `shardkv.open` belong to no cluster, and their numbers do not tell them apart.
    return len({(disk.gid, disk.peer) if verdict.cluster else disk.place for disk in disks})


def peers_in_table_order(verdict: Verdict) -> list[InspectedPeer]:
    """Return the verdict's peers by the numbers in their names. Old disks and those with other names come last."""
    return sorted(
        verdict.peers,
        key=lambda peer: (not parse_peer_name(peer.name), parse_peer_name(peer.name.partition(".")[0]) or ()),
    )


def peer_table_row(peer: InspectedPeer, verdict: Verdict) -> tuple[str, ...]:
    """Return the cells of `peer` for the table of peers, in the order of `PEER_TABLE_COLUMNS`."""
    state = {None: "not usable", True: "running", False: "stopped"}[peer.running]
    if peer.name in verdict.suspects:
        state += ", suspect"
    numbers = (peer.term, peer.last and format_position(peer.last), peer.committed)
    return peer.name, state, *("-" if number is None else str(number) for number in numbers)


def finding_details(found: Finding) -> Iterator[tuple[str, str]]:
    """Yield a finding's evidence, cause and advice, each as (label, text)."""
    yield from (("evidence", text) for text in found.evidence)
    if found.cause:
        yield "likely cause", found.cause
    if found.advice:
        yield "what to do", found.advice


def _format_crash_counts(verdict: Verdict) -> str:
    """Return a sentence that says how many crashes the journals record. It names the disks if there are only a few."""
    crashed = [peer for peer in verdict.peers if peer.crashes]
    counts = {peer.name: peer.crashes or 0 for peer in crashed}
    named = f": {join_words(f'{count} of {name}' for name, count in counts.items())}" if counts else ""
    who = (
        named if len(counts) <= MAX_CRASHED_PEERS_NAMED else f" on {pluralize(_count_peers(crashed, verdict), 'peer')}"
    )
    source = "What is left of the journals records" if verdict.trimmed else "The journals record"
    return f"{source} {pluralize(sum(counts.values()), 'crash', 'crashes')}{who}."


def _worst_incidents_and_latest_outages(incidents: Sequence[Incident]) -> list[Incident]:
    """Return the first of the ranked `incidents`, and then the latest outage with a recorded end and the latest without
    one, unless they are among those."""
    worst = incidents[:MAX_INCIDENTS_LISTED]
    outages = [one for one in incidents if one.kind == "outage"]
    latest = (
        max(alike, key=lambda one: one.until_ms or one.latest_ms or one.since_ms or one.earliest_ms or 0)
        for ongoing in (True, False)
        if (alike := [one for one in outages if one.ongoing == ongoing])
    )
    return [*worst, *(one for one in latest if one not in worst)]


def _incident_lines(incidents: Sequence[Incident]) -> Iterator[str]:
    listed = _worst_incidents_and_latest_outages(incidents)
    # Outages rank higher, but must not hide what the user has had searched for.
    worst_by_kind = {one.kind: one for one in reversed(incidents)}
    listed += [one for kind in MASS_WRITE_KINDS if (one := worst_by_kind.get(kind)) and one not in listed]
    for one in listed:
        when = ""
        if one.since_ms:
            when = f", from {format_time(one.since_ms)}{' or earlier' * one.may_have_begun_earlier}"
        elif one.earliest_ms:
            when = f", {'the last one ' * (one.kind == 'ended-together')}after {format_time(one.earliest_ms)}"
        yield f"incident  {one.title}{when}"
        # A fault has its cause in its finding, and peers that have not been started again have a note.
        if one.cause and (one.kind == "outage" or (one.kind == "ended-together" and not one.ongoing)):
            yield f"  {'cause:':<14}{one.cause}"
        if isinstance(one, MassWriteIncident):
            yield f"  {'details:':<14}{one.text}"
            # The undo of a queue would bring back all its finished jobs.
            if not one.is_mostly_new:
                yield f"  {'to undo it:':<14}`{one.undo}`"
    if more := len(incidents) - len(listed):
        writes = sum(one.kind in MASS_WRITE_KINDS and one not in listed for one in incidents)
        among = f" ({pluralize(writes, 'mass write')})" if writes else ""
        yield f"incident  and {more} more{among}, which --json and --html list"


def unrecorded_outage_caveat(verdict: Verdict) -> list[str]:
    """Return a list with a warning that an ongoing outage may not be on the disks yet, or [] if no peer with a log is
    running.

    Paused peers write nothing, and the others record a missing leader only after some seconds.
    """
    is_running = any(peer.running and peer.last for peer in verdict.peers)
    return ["An outage that still goes on may not be on the disks yet: see `shardkv status`."] if is_running else []


def verdict_lines(verdict: Verdict, further: str | None = None, caveats: Iterable[str] = ()) -> Iterator[str]:
    """Yield the whole verdict as lines for a terminal. If mass writes were not searched for, `further` is the command
    to suggest for that. Otherwise `caveats` say what the search does not cover."""
    # If all disks are old, their incidents and positions are those of the copy, and would push the advice off the screen.
    is_brief = further is not None and are_all_peers_old(verdict)
    yield headline(verdict)
    # But the cluster may run on those disks, so an outage that has not ended is always shown.
    incidents = distinct_incidents(verdict.incidents)
    yield from _incident_lines([one for one in incidents if not is_brief or (one.kind == "outage" and one.ongoing)])
    yield from unrecorded_outage_caveat(verdict)
    if is_brief:
        yield "--html FILE adds each peer's evidence, the incidents, and the lesser notes."
    elif further:
        yield f"Not looked for: mass deletes and overwriting loads. `{further}` finds them."
    yield from caveats
    needs_space = True
    for block in finding_blocks(verdict, is_brief=is_brief):
        has_details = any(any(finding_details(finding)) for finding in block)
        if needs_space or has_details:  # only one-line findings are printed without a blank line between them
            yield ""
        for finding in block:
            yield f"{SEVERITY_LABELS[finding.severity]}  {finding_title(finding, verdict)}"
            yield from (f"  {word + ':':<14}{text}" for word, text in finding_details(finding))
        needs_space = has_details
    yield ""
    yield describe_coverage(verdict)
    if is_brief:
        return
    # None means that no journal was read. "0 crashes" would then claim too much.
    if any(peer.crashes is not None for peer in verdict.peers):
        yield _format_crash_counts(verdict)
    if any(peer.last for peer in verdict.peers):  # without a log, the table would have no numbers
        yield from _peer_table(verdict)


def _peer_table(verdict: Verdict) -> Iterator[str]:
    rows = [PEER_TABLE_COLUMNS, *(peer_table_row(peer, verdict) for peer in peers_in_table_order(verdict))]
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    for row in rows:
        yield "  " + "  ".join(map(str.ljust, row, widths, strict=False)).rstrip()
