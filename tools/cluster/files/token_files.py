"""The two tokens beside `cluster.toml`: the cluster's secret, and the operator's token."""

from __future__ import annotations

import os
import secrets
from dataclasses import replace
from pathlib import Path

from shardkv.places import CA_FILE, SECRET_FILE, TOKEN_FILE
from shardkv.raftlog.net.access import TOKEN_BYTES, Token
from shardkv.tools.cluster.files.toml_file import (
    SettingsError,
    as_settings_errors,
    write_durably,
)
from shardkv.tools.common.failure import warn
from shardkv.user_files import MAX_TOKEN_FILE_BYTES, expand_user_path, read_text


def new_token(encrypt: bool | None = None) -> Token:
    """Generate a random token."""
    return Token(secrets.token_bytes(TOKEN_BYTES), encrypt)


def _token_from_environment() -> Token | None:
    try:
        return Token.parse(text) if (text := os.environ.get("SHARDKV_TOKEN")) else None
    except ValueError as error:
        raise SettingsError(f"SHARDKV_TOKEN: {error}") from None


def operator_token_for_new_cluster() -> Token:
    """Return the operator's token for a new cluster: the one in SHARDKV_TOKEN, or else a random one. Its TLS prefix is
    dropped, because the new cluster decides about TLS. Raises `SettingsError` if the variable is not a valid token."""
    return replace(_token_from_environment() or new_token(), encrypt=None)


_tokens_put_in_env: set[bytes] = set()
"""The tokens that this process has put into SHARDKV_TOKEN itself."""


def set_token_env_for_new_clusters() -> None:
    """Give all clusters that this process and its children make from now on the same operator's token, so that a client
    of them need not be told which one it is. This sets SHARDKV_TOKEN, unless it is set already."""
    if not os.environ.get("SHARDKV_TOKEN"):
        token = new_token()
        _tokens_put_in_env.add(token.secret)
        os.environ["SHARDKV_TOKEN"] = token.text


def path_if_exists(folder: Path, name: str) -> Path | None:
    """Return the absolute path of the file `name` in `folder`, or None if it does not exist."""
    return folder.resolve() / name if (folder / name).exists() else None


def read_token(path: Path, ca: str | None = None) -> Token | None:
    """Read the token from a file in a cluster's directory, or return None if the file does not exist. During a rotation
    the secret's file has two tokens, and the first is returned. Raises `SettingsError`."""
    if not path.exists():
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
    if secret is not None and not (folder / SECRET_FILE).exists():
        write_durably(folder / SECRET_FILE, secret.text + "\n", secret=True)
    if token is not None and not (folder / TOKEN_FILE).exists():
        write_durably(folder / TOKEN_FILE, token.text + "\n", secret=True)
        if token.secret not in _tokens_put_in_env and token.secret.hex() in os.environ.get("SHARDKV_TOKEN", "").lower():
            warn(
                "the token in SHARDKV_TOKEN is now the operator's token of this cluster, and may do everything. If that "
                "was not meant, make the cluster again without the variable"
            )
