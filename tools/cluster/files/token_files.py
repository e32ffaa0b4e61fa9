"""The two tokens beside `cluster.toml`: the cluster's secret, and the operator's token."""

from __future__ import annotations

import os
import secrets
from dataclasses import replace
from functools import cache
from pathlib import Path

from shardkv.places import CA_FILE, SECRET_FILE, TOKEN_FILE
from shardkv.raftlog.net.access import TOKEN_BYTES, Token
from shardkv.store.presence import exists
from shardkv.tools.cluster.files.toml_file import (
    SettingsError,
    as_settings_errors,
    write_durably,
)
from shardkv.user_files import MAX_TOKEN_FILE_BYTES, expand_user_path, read_text


def new_token(encrypt: bool | None = None) -> Token:
    """Generate a random token."""
    return Token(secrets.token_bytes(TOKEN_BYTES), encrypt)


def _token_from_environment() -> Token | None:
    try:
        return Token.parse(text) if (text := os.environ.get("SHARDKV_TOKEN")) else None
    except ValueError as error:
        raise SettingsError(f"SHARDKV_TOKEN: {error}") from None


_SHARED_TOKEN_VAR = "_SHARDKV_SHARED_TOKEN"
"""The private variable with the operator's token of throwaway clusters, such as those of tests and of the demo."""


def _shared_token() -> Token | None:
    """Return the token of throwaway clusters, if clients would find it in SHARDKV_TOKEN."""
    text = os.environ.get(_SHARED_TOKEN_VAR)
    return _token_from_environment() if text and text == os.environ.get("SHARDKV_TOKEN") else None


def operator_token_for_new_cluster() -> Token:
    """Return the operator's token for a new cluster: a random one, or the one that throwaway clusters share. It has no
    TLS prefix, because the new cluster decides about TLS.

    A token that the user has put into SHARDKV_TOKEN is never taken: it may be a read-only or a revoked one.
    """
    return replace(_shared_token() or new_token(), encrypt=None)


@cache
def _token_of_this_process() -> Token:
    return new_token()


def set_token_env_for_new_clusters(token: Token | None = None) -> None:
    """Give all clusters that this process and its children make from now on the same operator's token, so that a client
    of them need not be told which one it is. This replaces SHARDKV_TOKEN with `token` or a random one, unless a token is
    shared already."""
    if _shared_token() is None:
        text = token.text if token else os.environ.get(_SHARED_TOKEN_VAR) or _token_of_this_process().text
        os.environ["SHARDKV_TOKEN"] = os.environ[_SHARED_TOKEN_VAR] = text


_holders: set[object] = set()
_replaced_variables: dict[str, str | None] = {}


def hold_shared_token(holder: object, token: Token | None = None) -> None:
    """Like `set_token_env_for_new_clusters`, but only until each `holder` has called `release_shared_token`."""
    _holders.add(holder)
    if _shared_token() is None:
        for name in ("SHARDKV_TOKEN", _SHARED_TOKEN_VAR):
            _replaced_variables.setdefault(name, os.environ.get(name))
        set_token_env_for_new_clusters(token)


def release_shared_token(holder: object) -> None:
    """End the hold of `holder`, if it has one. After the last hold the environment is as it was, because clients of
    other clusters would prefer SHARDKV_TOKEN to their own token."""
    _holders.discard(holder)
    if _holders:
        return
    if _shared_token() is None:  # somebody else has set the variable since, and that stays
        _replaced_variables.pop("SHARDKV_TOKEN", None)
    while _replaced_variables:
        name, value = _replaced_variables.popitem()
        if value is None:
            os.environ.pop(name, None)
        else:
            os.environ[name] = value


def path_if_exists(folder: Path, name: str) -> Path | None:
    """Return the absolute path of the file `name` in `folder`, or None if it does not exist."""
    return folder.resolve() / name if exists(folder / name) else None


def read_token(path: Path, ca: str | None = None) -> Token | None:
    """Read the token from a file in a cluster's directory, or return None if the file does not exist. During a rotation
    the secret's file has two tokens, and the first is returned. Raises `SettingsError`."""
    if not exists(path):
        return None
    with as_settings_errors(path):
        text = read_text(path, MAX_TOKEN_FILE_BYTES)
        has_two = path.name == SECRET_FILE and [len(word) >= 2 * TOKEN_BYTES for word in text.split()] == [True, True]
        first, *_ = map(Token.parse, text.split() if has_two else [text])
        return _with_ca_file(first, path.parent, ca)


def _token_if_readable(path: Path, ca: str | None = None) -> Token | None:
    """Like `read_token`, but also return None if permission is denied. A user with one token does not need the
    other."""
    try:
        return read_token(path, ca)
    except SettingsError as error:
        if isinstance(error.__cause__, PermissionError):
            return None
        raise


def _with_ca_file(token: Token | None, folder: Path, ca: str | None) -> Token | None:
    try:
        return token and replace(token, ca=expand_user_path(ca).absolute() if ca else path_if_exists(folder, CA_FILE))
    except ValueError as error:
        raise SettingsError(f"SHARDKV_CA: {error}") from error


def read_tokens(folder: Path) -> tuple[Token | None, Token | None, bool]:
    """Return the cluster's secret, the operator's token, and whether that token came from `folder` rather than from
    SHARDKV_TOKEN. Raises `SettingsError`."""
    ca = os.environ.get("SHARDKV_CA")
    own = _token_if_readable(folder / TOKEN_FILE, ca)
    return (
        _token_if_readable(folder / SECRET_FILE),
        own or _with_ca_file(_token_from_environment(), folder, ca),
        own is not None,
    )


def write_tokens(folder: Path, secret: Token | None, token: Token | None) -> None:
    """Store the cluster's secret and the operator's token, each unless its file exists already."""
    if secret is not None and not exists(folder / SECRET_FILE):
        write_durably(folder / SECRET_FILE, secret.text + "\n", secret=True)
    if token is not None and not exists(folder / TOKEN_FILE):
        write_durably(folder / TOKEN_FILE, token.text + "\n", secret=True)
