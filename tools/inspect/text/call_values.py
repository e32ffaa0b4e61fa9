"""The keys and values of a test's client calls as text. Secrets are hidden first, and only then is the text shortened
and escaped: either could break a token into parts that nothing recognizes."""

from __future__ import annotations

from codecs import utf_8_decode
from collections.abc import Callable

from shardkv.tools.inspect.text.formatting import escape_unprintable

MAX_KEPT_BYTES = 400
"""How much of a value is kept to be shown. Every key fits."""
MAX_SHOWN_CHARS = 40
NO_VALUE = "none"


def show_key(key: bytes, hide: Callable[[str], str]) -> str:
    """Return a whole key as text, or in hex if it is binary."""
    return escape_unprintable(_hidden_text(key, len(key), hide))


def show_value(head: bytes, size: int, hide: Callable[[str], str]) -> str:
    """Return the beginning of a value of `size` bytes, of which `head` was kept."""
    text = _hidden_text(head, size, hide)
    if len(text) > MAX_SHOWN_CHARS or len(head) < size:
        return f"{escape_unprintable(text[:MAX_SHOWN_CHARS])}... ({size:,} bytes)"
    return f"'{text}'" if text in ("", NO_VALUE) else escape_unprintable(text)


def _hidden_text(head: bytes, size: int, hide: Callable[[str], str]) -> str:
    try:
        text, _ = utf_8_decode(head, "strict", len(head) == size)  # leaves out a character that was cut in two
        is_binary = not "".join(text.split()).isprintable()
    except UnicodeDecodeError:
        is_binary = True
    cut = "..." if len(head) < size else ""  # which tells `hide` that a token may go on there
    return hide((f"0x{head.hex()}" if is_binary else text) + cut).removesuffix(cut)
