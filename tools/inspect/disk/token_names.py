"""Turns the token in a log entry (`Operation.token`) into its author's name, and masks token verifiers for display."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from functools import lru_cache
from pathlib import Path

from shardkv.peer.tokens import TOKEN_LIST_FILE, Grant, checked_grants
from shardkv.raftlog.codec import CodecError, loads_stored
from shardkv.raftlog.net.access import token_id
from shardkv.tools.inspect.text.fixed_phrases import SPECIAL_AUTHOR_NAMES, format_token_author


def author_display_name(token: bytes | None, directory: Path, earlier: Mapping[str, str] | None = None) -> str:
    """Name the author of an operation of the log in this peer's directory.

    The result is "token shop", "the operator", "a peer", "the leader itself", "a caller without a token", or "unknown"
    for an entry below level 3.

    The names are from the peer's last list of tokens, and from `earlier`, which has older ones by their id in hex. A
    token that is in neither, because it was withdrawn, is shown by its id.
    """
    if token is None:
        return "unknown"
    if token in SPECIAL_AUTHOR_NAMES:
        return SPECIAL_AUTHOR_NAMES[token]
    try:
        changed_ns = (directory / TOKEN_LIST_FILE).stat().st_mtime_ns
    except OSError:
        changed_ns = 0
    name = _load_token_names(directory / TOKEN_LIST_FILE, changed_ns).get(token) or (earlier or {}).get(token.hex())
    return format_token_author(token.hex(), name)


@lru_cache(maxsize=4)  # a list is shown in its entry, as the value after that, and as the value before the next one
def mask_token_verifiers(value: bytes) -> bytes:
    """Return the controllers' record `value` in a form that is safe to display.

    In a list of tokens, each verifier is replaced by a text of the same length with the token's id, because anyone who
    has a verifier can impersonate a server.
    """
    from shardkv.ctrler.config_store import pack_grants, unpack_grants  # which takes long to load

    with suppress(CodecError):
        return pack_grants(
            Grant(name, f"hidden, its id: {token_id(verifier).hex()}".encode(), role, made_ms)
            for name, verifier, role, made_ms in unpack_grants(value)
        )
    return value


@lru_cache(maxsize=64)
def _load_token_names(file: Path, changed_ns: int) -> dict[bytes, str]:
    with suppress(OSError, CodecError):
        return {token_id(grant.verifier): grant.name for grant in checked_grants(loads_stored(file.read_bytes()))}
    return {}
