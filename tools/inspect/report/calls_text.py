"""The words for a recorded call of a test's client, and for what the logs made of it, on a page and in the terminal."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Sequence
from itertools import zip_longest
from typing import NamedTuple

from shardkv.tools.common.client_calls import (
    CONFIGURATION_KEY,
    NO_EFFECT,
    TOOK_EFFECT,
    CallEffects,
    ClientCall,
    RecordedCalls,
    WriteEffect,
)
from shardkv.tools.common.words import pluralize
from shardkv.tools.inspect.text.call_values import MAX_SHOWN_CHARS

MAX_LISTED = 3
"""How many writes of a call, changes of a write, or unanswered calls a summary lists."""


class JoinedCall(NamedTuple):
    """A call with the effect of each of its writes. It has no `effects` if the logs were not read."""

    call: ClientCall
    effects: Sequence[WriteEffect]
    has_line_called_again: bool
    """Whether its line began another call after this one had ended."""

    @property
    def is_maybe_with_effect(self) -> bool:
        """Whether one of its writes took effect, although the call raised `Maybe`, or was cancelled and repeated."""
        # Workloads are cancelled all the time, so a cancellation alone is no news.
        is_maybe = self.call.error == "Maybe" or (self.call.error == "Cancelled" and self.has_line_called_again)
        return is_maybe and any(effect.verdict == TOOK_EFFECT for effect in self.effects)

    @property
    def has_failed(self) -> bool:
        """Whether the call has raised, or has not returned."""
        return bool(self.call.error) or self.call.end_ms is None

    @property
    def place(self) -> str:
        """The call with its line, if that is known."""
        return f"{self.call.text} at {self.call.source}" if self.call.source else self.call.text

    def touched_keys(self) -> set[str]:
        """Return the keys that the call names or has changed."""
        return {*self.call.keys, *(change.key for effect in self.effects for change in effect.changes)}

    def long_keys(self) -> list[str]:
        """Return the keys that are cut off in the call's text."""
        return [key for key in self.call.keys if len(key) > MAX_SHOWN_CHARS]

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
        # The numbers of configurations would look like groups without their label.
        shown_keys = [] if self.long_keys() or self.call.keys == [CONFIGURATION_KEY] else self.call.keys
        if len(effects) > most:
            effects = sorted(effects, key=lambda one: not any(change.key in first for change in one.changes))
        for effect in effects[:most]:
            if effect.verdict == TOOK_EFFECT:
                is_key_plain = shown_keys == [one.key for one in effect.changes] and len(effect.changes) == 1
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
    last_of_line = {call.source: position for position, call in enumerate(calls.calls) if call.source}
    return [
        JoinedCall(call, its or (), last_of_line.get(call.source, -1) >= max(call.next_call, position + 1))
        for position, (call, its) in enumerate(zip_longest(calls.calls, effects.of_calls))
    ]


def maybe_errors(maybes: Sequence[JoinedCall]) -> str:
    """Return what these calls raised: "Maybe", "Cancelled", or "Maybe or Cancelled"."""
    return " or ".join(sorted({one.call.error for one in maybes}, reverse=True))


def maybe_title(maybes: Sequence[JoinedCall]) -> str:
    """Return the heading for the calls that got no answer and took effect."""
    # A cancelled call that was the last of its line is not among them.
    at_least = "" if maybe_errors(maybes) == "Maybe" else "At least "
    return f"{at_least}{pluralize(len(maybes), 'call')} raised {maybe_errors(maybes)}, and took effect"


def maybe_lines(calls: RecordedCalls, effects: CallEffects) -> list[str]:
    """Return the terminal's lines about the calls that got no answer and took effect, or none if there are none."""
    maybes = [one for one in joined_calls(calls, effects) if one.is_maybe_with_effect]
    if not maybes:
        return []
    which = f"; the last {MAX_LISTED}" if len(maybes) > MAX_LISTED else ""
    lines = [f"  {one.place}: {'; '.join(one.log_says(arrow='->'))}" for one in maybes[-MAX_LISTED:]]
    return [f"{maybe_title(maybes)}{which}:", *lines]
