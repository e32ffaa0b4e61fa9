"""The keys and values of a test's client calls as text. Secrets are hidden first, and only then is the text shortened
and escaped: either could break a token into parts that nothing recognizes."""

from __future__ import annotations

from codecs import utf_8_decode
from collections.abc import Callable
from itertools import zip_longest
from string import hexdigits

from shardkv.raftlog.net.access import TOKEN_BYTES
from shardkv.tools.inspect.text.formatting import escape_unprintable

MAX_KEPT_BYTES = 400
"""How much of a value is kept to be shown. Every key fits."""
MAX_SHOWN_CHARS = 40
CHARS_BEFORE_DIFFERENCE = 14
NO_VALUE = "none"
KeptValue = tuple[bytes, int]
"""The first `MAX_KEPT_BYTES` of a value, and its size."""


def show_key(key: bytes, hide: Callable[[str], str]) -> str:
    """Return a whole key as text, or in hex if it is binary."""
    return escape_unprintable(_hidden_text(key, len(key), hide))


def show_value(head: bytes, size: int, hide: Callable[[str], str]) -> str:
    """Return the beginning of a value of `size` bytes, of which `head` was kept."""
    return _excerpt(_hidden_text(head, size, hide), (head, size))


def show_change(old: KeptValue | None, new: KeptValue | None, hide: Callable[[str], str]) -> tuple[str, str]:
    """Return a key's old and new value, from just before their first difference. If no difference can be shown
    although there may be one, the new value is followed by the reason."""
    if old is None or new is None:
        return show_value(*old, hide) if old else NO_VALUE, show_value(*new, hide) if new else NO_VALUE
    old_text, new_text = _hidden_text(*old, hide), _hidden_text(*new, hide)
    if old_text == new_text or old[0] == new[0]:
        return _excerpt(old_text, old), _excerpt(new_text, new) + _why_alike(old, new)
    first_difference = next(at for at, (a, b) in enumerate(zip_longest(old_text, new_text)) if a != b)
    start = first_difference - CHARS_BEFORE_DIFFERENCE
    # The beginning says more about a value, so it stays if it has room for the difference.
    if start < CHARS_BEFORE_DIFFERENCE or max(len(old_text), len(new_text)) <= MAX_SHOWN_CHARS:
        start = 0
    start -= start % 2  # a byte in hex has two digits
    before, after = _excerpt(old_text, old, start), _excerpt(new_text, new, start)
    if before == after:  # a newline, for example, and a backslash with an n
        return before, f"{after} (they differ, but look alike here)"
    # The whole page is searched again, and digits beside the dots may then be taken for a part of a token.
    return before, after + " (their first difference is hidden)" * (hide(before) == hide(after))


def _why_alike(old: KeptValue, new: KeptValue) -> str:
    is_cut = max(old[1], new[1]) > MAX_KEPT_BYTES
    if old[0] == new[0]:
        return f" (the first {MAX_KEPT_BYTES} bytes are equal; the rest was not compared)" if is_cut else ""
    if is_cut:
        return f" (the first {MAX_KEPT_BYTES} bytes differ only in a hidden part; the rest was not compared)"
    if _hidden_text(*old, str) == _hidden_text(*new, str):  # alike even if nothing is hidden
        return " (one is binary, the other is text)"
    return " (they differ only in a hidden part)"


def _excerpt(text: str, value: KeptValue, start: int = 0) -> str:
    """Return what there is room for of a value's hidden `text`, from `start` on."""
    head, size = value
    goes_on = len(text) > start + MAX_SHOWN_CHARS or len(head) < size
    shown = escape_unprintable(text[start : start + MAX_SHOWN_CHARS])
    if start:
        shown = f"{'0x' * text.startswith('0x')}...{shown}"
    if start or goes_on:
        return f"{shown}{'...' * goes_on} ({size:,} bytes)"
    return f"'{text}'" if text in ("", NO_VALUE) else shown


def _hidden_text(head: bytes, size: int, hide: Callable[[str], str]) -> str:
    try:
        text, _ = utf_8_decode(head, "strict", len(head) == size)  # leaves out a character that was cut in two
        is_binary = not "".join(text.split()).isprintable()
    except UnicodeDecodeError:
        is_binary = True
    if is_binary:
        text = f"0x{head.hex()}"
    if len(head) == size:
        return hide(text)
    text = hide(f"{text}...").removesuffix("...")  # the dots tell `hide` that a token may go on there
    # Nothing recognizes the first few digits of a token, so digits just before the cut are left out.
    return text[: max(len(text.rstrip(hexdigits)), len(text) - 2 * TOKEN_BYTES)]
