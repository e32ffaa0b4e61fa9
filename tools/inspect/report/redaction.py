"""The redaction of tokens in the HTML page, and in what else is shown about a failed test.

shardkv itself puts no token into a log entry. One gets there when a program uses it in a key or a value.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterator, Sequence
from functools import cached_property
from hashlib import sha256
from pathlib import Path

from shardkv.places import PEER_NAME_PREFIX, SECRET_FILE, TOKEN_FILE, parse_peer_name
from shardkv.raftlog.net.access import REDACTED_TOKEN, TOKEN_BYTES, TOKEN_PATTERN, token_id
from shardkv.store.presence import is_file
from shardkv.user_files import MAX_TOKEN_FILE_BYTES, read_text
lazy from shardkv.tools.inspect.cluster.reader_client import ask_each_or_empty

SECRET_FRAGMENT_DIGITS = 8
"""The number of consecutive digits of a token that count as a leak and are redacted. pytest shortens a long value to a
dozen characters at each end."""
MAX_SEARCHED_BYTES = 128
"""How much of a binary value is searched for issued tokens, which takes three hashes for each byte."""
_DIGITS_PATTERN = re.compile(
    r"\\u[0-9a-f]{4}|\\."  # steps over an escape, whose digits are no part of what follows it
    rf"|(?P<prefix>0x)?(?P<digits>[0-9a-fA-F]{{{SECRET_FRAGMENT_DIGITS},}})(?=(?P<cut> ?\.\.\.)?)"
)
_SAMPLE_DIGITS = 4
_SAMPLE_PATTERN = re.compile(rf"(.{{{_SAMPLE_DIGITS}}}).{{,{SECRET_FRAGMENT_DIGITS + 1 - 2 * _SAMPLE_DIGITS}}}")
"""Cuts digits into samples, which lie so close together that each fragment covers a whole one."""


class TokenRedactor:
    """A redactor for the tokens of the real clusters in `folders`, and for the one in `SHARDKV_TOKEN`.

    A cluster's own tokens are in files. But it may have *issued* further ones, of which only the verifiers are stored.
    So with real clusters, all text that looks like a token is redacted, and so are fragments of such text in a failed
    test's `message`. A binary value, written as `0x...`, is redacted only if it holds a secret.

    With `only_known`, issued tokens are not looked for, so nothing is redacted for merely looking like a token.
    """

    def __init__(self, folders: Sequence[Path], message: str, *, only_known: bool = False) -> None:
        self._issuers = () if only_known else folders
        self._lacks_a_file = False
        texts = [os.environ.get("SHARDKV_TOKEN", "")]
        for file in (folder / name for folder in folders for name in (SECRET_FILE, TOKEN_FILE)):
            try:
                if is_file(file):  # to open a pipe of that name would block
                    texts.append(read_text(file, MAX_TOKEN_FILE_BYTES))
                else:
                    self._lacks_a_file = True
            except OSError, ValueError:  # a test may have deleted it, and a copy of the disks may lack it
                self._lacks_a_file = True
        tokens = {token.lower() for token in TOKEN_PATTERN.findall(" ".join(texts))}
        verifiers = {sha256(bytes.fromhex(token)).hexdigest() for token in tokens if len(token) == 2 * TOKEN_BYTES}
        self._secrets = _Secrets(tokens | verifiers)
        self._suspects = _Secrets(set(TOKEN_PATTERN.findall(message.lower())) if self._issuers else set())

    def hide(self, text: str) -> str:
        """Redact the secrets in `text`. Call this before you shorten it, and mark the cut with "...". Decimal numbers
        of up to 14 digits are kept, and JSON stays valid."""
        return _DIGITS_PATTERN.sub(self._checked, text)

    def _checked(self, match: re.Match[str]) -> str:
        prefix, digits, is_cut = match["prefix"] or "", match["digits"], bool(match["cut"])
        # A short number may be a time in the page's data, which must stay a number.
        if digits is None or (not prefix and digits.isdecimal() and len(digits) <= 14):
            return match[0]
        if self._secrets.found_in(digits):
            return prefix + REDACTED_TOKEN
        if prefix and (is_cut or len(digits) % 2 == 0):
            return prefix + self._checked_binary(digits, is_cut=is_cut)
        if self._suspects.found_in(digits) or (self._issuers and TOKEN_PATTERN.match(digits)):
            return prefix + REDACTED_TOKEN
        # pytest and the readers of logs shorten values before we see them, and a part of a token has no verifier.
        is_part = is_cut or match.string.endswith("...", 0, match.start())
        return prefix + (REDACTED_TOKEN if is_part and self._issued_ids != set() else digits)

    def _checked_binary(self, digits: str, *, is_cut: bool) -> str:
        """Return what may be shown of a binary value's `digits`, in which no known secret was found."""
        data = bytes.fromhex(digits[: len(digits) // 2 * 2])
        as_text = data.decode("latin-1") + ("..." if is_cut else "")
        if self.hide(as_text) != as_text:  # a token's text among other bytes, as in a pickle
            return REDACTED_TOKEN
        if (len(data) < TOKEN_BYTES and not is_cut) or (issued := self._issued_ids) == set():
            return digits
        head = data[:MAX_SEARCHED_BYTES]
        parts = (head[at : at + TOKEN_BYTES] for at in range(len(head) - TOKEN_BYTES + 1))
        ids = (token_id(verifier).hex() for part in parts for verifier in (part, sha256(part).digest()))
        if issued is None or not issued.isdisjoint(ids):
            return REDACTED_TOKEN
        if is_cut or head != data:  # a token may begin in the last bytes
            return head[: 1 - TOKEN_BYTES].hex() + REDACTED_TOKEN
        return digits

    @cached_property
    def _issued_ids(self) -> set[str] | None:
        """The ids of all tokens that the clusters have issued, or None if not all their tokens can be recognized."""
        ids: set[str] = set()
        for folder in self._issuers:
            paths = folder.glob(f"{PEER_NAME_PREFIX}0-*")  # tidy: without any, all that may be a token is hidden
            peers = (peer for peer in paths if parse_peer_name(peer.name))
            answers = [row["names"] for row in ask_each_or_empty("tokens", peers).values() if row]
            if self._lacks_a_file or not answers:
                return None
            ids.update(*answers)
        return ids


class _Secrets:
    """Secrets in lower-case hex digits, which are recognized by their fragments too."""

    def __init__(self, secrets: set[str]) -> None:
        self._whole = secrets
        # The tokens of a simulation repeat one byte, and so do many innocent numbers.
        parts = (part for secret in secrets for part in _fragments(secret, SECRET_FRAGMENT_DIGITS))
        self._parts = {part for part in parts if len(set(part)) > 2}
        self._samples = {sample for part in self._parts for sample in _fragments(part, _SAMPLE_DIGITS)}

    def found_in(self, digits: str) -> bool:
        """Return whether `digits` are a secret, or contain a fragment of one."""
        if (digits := digits.lower()) in self._whole:
            return True
        # A log can have megabytes of digits, and to try each of their fragments is slow.
        if not self._samples or self._samples.isdisjoint(_SAMPLE_PATTERN.findall(digits)):
            return False
        return not self._parts.isdisjoint(_fragments(digits, SECRET_FRAGMENT_DIGITS))


def _fragments(digits: str, length: int) -> Iterator[str]:
    return (digits[at : at + length] for at in range(len(digits) - length + 1))
