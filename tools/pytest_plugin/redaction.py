"""Hide the tokens of a test's clusters in what is shown about its failure."""

from __future__ import annotations

import os
import re
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path

from shardkv.places import SECRET_FILE, TOKEN_FILE
from shardkv.raftlog.net.access import REDACTED_TOKEN, TOKEN_PATTERN
from shardkv.user_files import MAX_TOKEN_FILE_BYTES, read_text

SECRET_FRAGMENT_DIGITS = 8
"""The number of consecutive digits of a token that count as a leak and are redacted. pytest shortens a long value to a
dozen characters at each end."""


class TokenRedactor:
    """A redactor for the tokens of a test's clusters. If there are real clusters (`folders`), they may have issued
    further tokens, so everything that looks like a token is redacted. Fragments of the tokens in the error's `message`
    are then redacted too."""

    def __init__(self, folders: Sequence[Path], message: str) -> None:
        texts = []
        for file in (folder / name for folder in folders for name in (SECRET_FILE, TOKEN_FILE)):
            with suppress(OSError, ValueError):  # the test may have deleted it
                texts.append(read_text(file, MAX_TOKEN_FILE_BYTES))
        self._hides_all = bool(folders)
        texts += [os.environ.get("SHARDKV_TOKEN", ""), message if self._hides_all else ""]
        self._tokens = {token.lower() for text in texts for token in TOKEN_PATTERN.findall(text)}
        # The tokens of a simulation repeat one byte, and so do many innocent numbers.
        self._parts = {part for token in self._tokens for part in _secret_fragments(token) if len(set(part)) > 2}

    def hide(self, text: str) -> str:
        """Replace the known tokens in `text` and their fragments, and with real clusters also whatever looks like a
        token. Decimal numbers of up to 14 digits are kept, and JSON stays valid."""

        def checked(match: re.Match[str]) -> str:
            digits = match["digits"]
            # A short number may be a time in the page's data, which must stay a number.
            if digits is None or (digits.isdecimal() and len(digits) <= 14):
                return match[0]
            is_known = digits.lower() in self._tokens or not self._parts.isdisjoint(_secret_fragments(digits))
            return REDACTED_TOKEN if is_known or (self._hides_all and TOKEN_PATTERN.match(digits)) else digits

        # The first two alternatives step over an escape, whose digits are no part of what follows it.
        return re.sub(rf"\\u[0-9a-f]{{4}}|\\.|(?P<digits>[0-9a-fA-F]{{{SECRET_FRAGMENT_DIGITS},}})", checked, text)


def _secret_fragments(digits: str) -> Iterator[str]:
    return (digits[at : at + SECRET_FRAGMENT_DIGITS].lower() for at in range(len(digits) - SECRET_FRAGMENT_DIGITS + 1))
