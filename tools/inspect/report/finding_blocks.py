"""Arranges a verdict's findings for people, so that a cause and its advice appear once. JSON has each finding whole."""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from dataclasses import replace
from pathlib import Path

from shardkv.places import parse_peer_name
from shardkv.tools.common.words import join_words
from shardkv.tools.inspect.checks.findings import WHOLE_CLUSTER_PLACE, Finding, Verdict

ROLLBACK_KINDS = ("rolled-back", "went-back")
LESSER_NOTE_KINDS = ("crashed", "behind", "uncommitted", "undecided", "went-back")
"""The notes that a brief verdict leaves out, unless they have advice."""


def finding_title(found: Finding, verdict: Verdict) -> str:
    """Return the text of the finding `found`, prefixed with the peer, group or directory that it concerns. There is no
    prefix if the text begins with its place, or if it is about the whole cluster."""
    # `WHOLE_CLUSTER_PLACE` is the place of a finding about no single peer or group.
    if found.text.startswith(found.place) or found.place == WHOLE_CLUSTER_PLACE:
        return found.text
    return f"{_short_place(found, verdict)}: {found.text}"


def _short_place(found: Finding, verdict: Verdict) -> str:
    names = {peer.place: peer.name for peer in verdict.peers}
    # A missing directory may not be among the peers, but its name is the peer's.
    return names.get(found.place) or (Path(found.place).name if found.kind == "missing" else found.place)


def are_all_peers_old(verdict: Verdict) -> bool:
    """Return whether the verdict has several peers, and says of each that it has or may have gone back in time."""
    old = {name for found in verdict.findings if found.kind in ROLLBACK_KINDS for name in found.suspects}
    names = {peer.name for peer in verdict.peers if parse_peer_name(peer.name)}  # without the disks that are set aside
    return len(names) > 1 and names <= old


def finding_blocks(verdict: Verdict, *, is_brief: bool = False) -> list[list[Finding]]:
    """Return the findings to show, in blocks that share their cause and advice. Only a block's last finding has those.

    If `is_brief`, the rollbacks of a block become one finding with an example, and the lesser notes are left out.
    """
    # `Verdict.logs` says the same as a note about logs/ that has no advice.
    left_out = ("no-log", *(LESSER_NOTE_KINDS if is_brief else ()))
    # One start on an old copy stays as an example, because the finding about a majority of them has no evidence.
    example = next((found for found in verdict.findings if found.kind == "went-back" and not found.advice), None)
    shown = (found for found in verdict.findings if found.advice or found.kind not in left_out or found is example)
    return [
        [_summarize_rollbacks(block, verdict)]
        if is_brief and block[0].kind in ROLLBACK_KINDS
        else _advise_once(block, verdict)
        for block in _group_by_advice(shown)
    ]


def _group_by_advice(findings: Iterable[Finding]) -> list[list[Finding]]:
    blocks: list[list[Finding]] = []
    for found in findings:
        if block := next((block for block in blocks if _share_advice(block[0], found)), None):
            block.append(found)
        else:
            blocks.append([found])
    return blocks


def _share_advice(one: Finding, other: Finding) -> bool:
    if not one.advice or (one.severity, one.kind, one.cause) != (other.severity, other.kind, other.cause):
        return False
    return one.advice == other.advice or _advice_for_any_peer(one) == _advice_for_any_peer(other)


def _advice_for_any_peer(found: Finding) -> str:
    """Return the advice of `found`, with NAME for the name of the peer that it is about."""
    name = Path(found.place).name
    # The lookahead keeps server-1-1 from matching in server-1-10.
    return re.sub(rf"{name}(?!\d)", "NAME", found.advice) if parse_peer_name(name) else found.advice


def _shared_advice(block: Sequence[Finding], whom: str) -> str:
    first = block[0]
    if len(block) == 1 or first.place == WHOLE_CLUSTER_PLACE:
        return first.advice
    if all(found.advice == first.advice for found in block):
        return f"For each of {whom}: {first.advice}"
    return f"For each of {whom}, with its name for NAME: {_advice_for_any_peer(first)}"


def _advise_once(block: Sequence[Finding], verdict: Verdict) -> list[Finding]:
    *others, last = block
    advice = _shared_advice(block, join_words(dict.fromkeys(_short_place(found, verdict) for found in block)))
    return [*(replace(found, cause="", advice="") for found in others), replace(last, advice=advice)]


def _summarize_rollbacks(block: Sequence[Finding], verdict: Verdict) -> Finding:
    first = block[0]
    if first.severity == "note" and verdict.result == "faulty":  # a fault above has shown what has happened
        first = replace(first, evidence=(), cause="")
    first = replace(first, evidence=first.evidence[:1], advice=_shared_advice(block, "them"))
    if len(block) == 1:
        return first
    names = [name for found in block for name in found.suspects]
    who = f"all {len(names)} peers" if len(names) == len(verdict.peers) > 2 else join_words(names)
    text = f"{who} {'went' if first.severity == 'fault' else 'may have gone'} back in time"
    # The text of a finding about no single place only names its peers.
    example = () if first.place == WHOLE_CLUSTER_PLACE else (finding_title(first, verdict),)
    return replace(first, place=WHOLE_CLUSTER_PLACE, text=text, evidence=(*example, *first.evidence))
