"""The texts of the controllers' refusals on which callers act, with the functions that format and recognize them.

**The rule**: replies and stored outcomes carry only the text of a refusal, without a code, so these words must never
change.
"""

from __future__ import annotations

import re

_WAS_CANCELLED_TEXT = "was cancelled"
_NO_ANSWER_TEXT = "no answer from"
CANCELLED_BEFORE_START_TEXT = f"it {_WAS_CANCELLED_TEXT} before it began"
"""The refusal of a change that was cancelled before it was posted."""
NO_GROUP_LEFT_TEXT = "no group is left to take the shards: name a new one with --to GID"
"""The refusal of a recovery that names no target, when all members are lost."""


def format_cancelled_refusal(num: int, cause: str) -> str:
    """Format the refusal of the posted change `num`, which was cancelled. `cause` says why a controller cancelled it,
    and is empty if an operator did."""
    return f"change {num} {_WAS_CANCELLED_TEXT}" + (f": {cause}" if cause else "")


def parse_cancel_cause(reason: str) -> str:
    """Return the cause in "change 3 was cancelled: CAUSE", or "" if the refusal gives none."""
    return reason.partition(": ")[2]


def is_cancelled_after_post(reason: str) -> bool:
    """Return whether a refusal is from `format_cancelled_refusal`. Only such a change has used up a configuration
    number."""
    return re.match(rf"change \d+ {_WAS_CANCELLED_TEXT}", reason) is not None


def is_cancelled_refusal(reason: str) -> bool:
    """Return whether a refusal says that the change was cancelled, before or after it was posted."""
    return _WAS_CANCELLED_TEXT in reason


def format_no_answer_refusal(groups: str, limit_s: float, advice: str) -> str:
    """Format the refusal of a rebuild because `groups`, such as "groups 1, 2", did not answer within `limit_s`."""
    return f"{_NO_ANSWER_TEXT} {groups} in {limit_s:g} s: {advice}"


def is_no_answer_refusal(reason: str) -> bool:
    """Return whether a refusal is from `format_no_answer_refusal`."""
    return _NO_ANSWER_TEXT in reason
