"""The controllers' refusals on which callers act, each with its readers.

**The rule**: replies and stored outcomes have only the text, so these words never change.
"""

from __future__ import annotations

import re

_WAS_CANCELLED = "was cancelled"
_NO_ANSWER = "no answer from"
CANCELLED_EARLY = f"it {_WAS_CANCELLED} before it began"


def cancelled_text(num: int, cause: str) -> str:
    """The refusal of a change that was posted and then cancelled. There is no `cause` if an operator did that."""
    return f"change {num} {_WAS_CANCELLED}" + (f": {cause}" if cause else "")


def cause_in(reason: str) -> str:
    """The `cause` of a `cancelled_text`."""
    return reason.partition(": ")[2]


def says_posted(reason: str) -> bool:
    """Whether it is a `cancelled_text`. After any other refusal, the change has no number."""
    return re.match(rf"change \d+ {_WAS_CANCELLED}", reason) is not None


def says_cancelled(reason: str) -> bool:
    """Whether the change was cancelled, before or after it was posted."""
    return _WAS_CANCELLED in reason


def silent_text(groups: str, limit_s: float, advice: str) -> str:
    """The refusal of a rebuild that has not reached these groups."""
    return f"{_NO_ANSWER} {groups} in {limit_s:g} s: {advice}"


def says_silent(reason: str) -> bool:
    """Whether it is a `silent_text`."""
    return _NO_ANSWER in reason
