"""The words for a recorded call of a test's client, and for what the logs made of it, on a page and in the terminal."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Sequence
from itertools import zip_longest
from typing import NamedTuple

from shardkv.tools.common.client_calls import (
    NO_EFFECT,
    TOOK_EFFECT,
    CallEffects,
    ClientCall,
    RecordedCalls,
    WriteEffect,
)
from shardkv.tools.common.words import pluralize

MAX_LISTED = 3
"""How many writes of a call, changes of a write, or calls that raised `Maybe` a summary lists."""


class JoinedCall(NamedTuple):
    """A call with the effect of each of its writes. It has no `effects` if the logs were not read."""

    call: ClientCall
    effects: Sequence[WriteEffect]

    @property
    def is_maybe_with_effect(self) -> bool:
        """Whether the call raised `Maybe`, and one of its writes took effect."""
        return self.call.error == "Maybe" and any(effect.verdict == TOOK_EFFECT for effect in self.effects)

    @property
    def place(self) -> str:
        """The call with its line, if that is known."""
        return f"{self.call.text} at {self.call.source}" if self.call.source else self.call.text

    def touched_keys(self) -> set[str]:
        """Return the keys that the call names or has changed."""
        return {*self.call.keys, *(change.key for effect in self.effects for change in effect.changes)}

    def told(self) -> str:
        """Say what the caller was told."""
        call = self.call
        if call.end_ms is None:
            return "has not returned"
        return f"raises {call.error}" if call.error else call.answer

    def log_says(self, first: Collection[str] = (), most: int = MAX_LISTED, arrow: str = "→") -> list[str]:
        """Say what became of each write. It lists `most` writes and `most` changes of each, and prefers those of the
        keys `first`."""
        lines = []
        effects = self.effects
        if len(effects) > most:
            effects = sorted(effects, key=lambda one: not any(change.key in first for change in one.changes))
        for effect in effects[:most]:
            if effect.verdict == TOOK_EFFECT:
                is_key_plain = self.call.keys == [one.key for one in effect.changes] and len(effect.changes) == 1
                changes = [
                    f"{'' if is_key_plain else f'{one.key}: '}{one.old} {arrow} {one.new}"
                    for one in sorted(effect.changes, key=lambda one: one.key not in first)
                ]
                # The changes of a call that has answered speak for themselves.
                verdict = "" if self.call.answer and changes else f"{TOOK_EFFECT}, "
                lines.append(f"{verdict}entry {effect.index}: {listed(changes, most, '; ')}".removesuffix(": "))
            else:
                entry = f", entry {effect.index}" if effect.verdict == NO_EFFECT else ""
                lines.append(f"{effect.verdict}{entry}: {effect.why}".removesuffix(": "))
        if rest := Counter(effect.verdict for effect in effects[most:]):
            counts = ", ".join(f"{count} {verdict}" for verdict, count in rest.items())
            lines.append(f"and {pluralize(rest.total(), 'more write')}: {counts}")
        return lines


def listed(texts: Sequence[str], most: int = MAX_LISTED, separator: str = ", ") -> str:
    """Join the first `most` texts, and count the others."""
    return separator.join(texts[:most]) + (f" and {len(texts) - most:,} more" if len(texts) > most else "")


def joined_calls(calls: RecordedCalls, effects: CallEffects) -> list[JoinedCall]:
    """Pair each call with its effects."""
    return [JoinedCall(call, its or ()) for call, its in zip_longest(calls.calls, effects.of_calls)]


def maybe_title(count: int) -> str:
    """Return the heading for `count` calls that raised `Maybe` and took effect."""
    return f"{pluralize(count, 'call')} raised Maybe, and took effect"


def maybe_lines(calls: RecordedCalls, effects: CallEffects) -> list[str]:
    """Return the terminal's lines about the calls that raised `Maybe` and took effect, or none if there are none."""
    maybes = [one for one in joined_calls(calls, effects) if one.is_maybe_with_effect]
    if not maybes:
        return []
    which = f"; the last {MAX_LISTED}" if len(maybes) > MAX_LISTED else ""
    lines = [f"  {one.place}: {'; '.join(one.log_says(arrow='->'))}" for one in maybes[-MAX_LISTED:]]
    return [f"{maybe_title(len(maybes))}{which}:", *lines]
