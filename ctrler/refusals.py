"""Callers act on some of the controllers' refusals, such as that of a cancelled change. This module writes those messages,
and recognizes them again.

**The rule**: replies and stored outcomes carry only the text of a refusal, without a code, so these words must never
change.
"""

from __future__ import annotations

import re

_WAS_CANCELLED = "was cancelled"
_NO_ANSWER = "no answer from"
CANCELLED_EARLY = f"it {_WAS_CANCELLED} before it began"
"""This is the refusal that a client gets if its change was cancelled while it still waited, before it had a number."""


def cancelled_text(num: int, cause: str) -> str:
    """Return the refusal for change `num`, which had begun and was then cancelled. `cause` says why a controller cancelled
    it, and is empty if an operator did."""
    return f"change {num} {_WAS_CANCELLED}" + (f": {cause}" if cause else "")


def cause_in(reason: str) -> str:
    """Extract the cause from a refusal of the form "change 3 was cancelled: CAUSE". Returns "" if the refusal gives no
    cause."""
    return reason.partition(": ")[2]


def says_posted(reason: str) -> bool:
    """Return whether a refusal says that the change had begun before it was cancelled, as in "change 3 was cancelled". Such
    a change has used up a configuration number; a change with any other refusal has not."""
    return re.match(rf"change \d+ {_WAS_CANCELLED}", reason) is not None


def says_cancelled(reason: str) -> bool:
    """Return whether `reason`, the text with which the controllers refused a change of the configuration, says that the
    change was cancelled, either before or after it began."""
    return _WAS_CANCELLED in reason


def silent_text(groups: str, limit_s: float, advice: str) -> str:
    """Return the error message for controllers that cannot reconstruct their lost configuration, because some groups did
    not answer within `limit_s` seconds. `groups` names them, as in "groups 1, 2", and `advice` tells the operator what to
    do."""
    return f"{_NO_ANSWER} {groups} in {limit_s:g} s: {advice}"


def says_silent(reason: str) -> bool:
    """Return whether the error message `reason` says that controllers could not reconstruct their lost configuration
    because some groups did not answer. `silent_text` writes such messages."""
    return _NO_ANSWER in reason
