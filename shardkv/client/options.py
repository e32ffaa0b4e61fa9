"""What a program tells `connect`: where the cluster is, and the options, with what the environment and the cluster's
directory add."""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import (
    TypedDict,
)

from shardkv.places import CA_FILE, DEFAULT_FOLDER, TOKEN_FILE, Contacts, read_contact
from shardkv.raftlog.net.access import HIDDEN, Token, without_tokens
from shardkv.raftlog.net.address import address_list
from shardkv.raftlog.net.tls import caller_context
from shardkv.user_files import TOKEN_FILE_BYTES, read_text, user_path

Where = str | os.PathLike[str] | Sequence[str]
"""A cluster: the "host:port" of a controller, several in a list or with commas between them, or the cluster's
directory, which contains `cluster.toml`."""


class Options(TypedDict, total=False):
    """The options of a client. All may be left out."""

    deadline_s: float | None
    """How long a call may take, in seconds, unless the call has its own deadline. The default is 10. None means
    forever."""
    token: str
    """The token that this client proves to the servers. It decides what the client may do. By default it is the variable
    SHARDKV_TOKEN, or the operator's token in the cluster's directory. That directory is `where`, SHARDKV_DIR or
    `shardkv-data`."""
    ca: str | os.PathLike[str] | None
    """A file with the certificate authority of the cluster. On encrypted connections the client then accepts only servers
    whose certificate it has signed. By default it is the variable SHARDKV_CA, or `ca.crt` in the cluster's directory.
    With "" the client accepts any certificate."""
    cluster: bytes
    """The cluster's id. The client then refuses to talk to any other cluster that listens at the same addresses."""
    sessions: bool
    """If False, the servers do not have to remember this client. But a write whose reply is lost is not sent again,
    and raises `Maybe`."""
    resend: bool
    """Only with `sessions=False`. After a lost reply, a put with a version is sent again, as the labs' clerk does it.
    It raises `Maybe` only if the key has another version by then. Use this only if nobody deletes keys: after a delete,
    a put with version 0 can take effect a second time."""
    routes: Mapping[str, str] | None
    """Other addresses to dial: the client dials `routes[address]` instead of `address`."""


class _Unshown(str):
    """The text of a token among the options. pytest shows the arguments of each function in a traceback."""

    def __repr__(self) -> str:
        return HIDDEN


def find_token(
    folder: Path | None = None, text: str | None = None, ca: str | os.PathLike[str] | None = None
) -> Token | None:
    """The token that this process should use, with its certificate authority; see `Options`. The arguments are the
    cluster's directory, the token and the authority, if the caller has named them. Raises `ValueError`."""
    folder = folder or user_path(os.environ.get("SHARDKV_DIR") or DEFAULT_FOLDER)
    if text is not None:
        token = Token.parse(text) if text else None
    elif text := _Unshown(os.environ.get("SHARDKV_TOKEN", "")):
        try:
            token = Token.parse(text)
        except ValueError as error:
            raise ValueError(f"SHARDKV_TOKEN: {error}") from None
    else:
        try:
            token = Token.parse(_Unshown(read_text(folder / TOKEN_FILE, TOKEN_FILE_BYTES)))
        except OSError:
            token = None
        except ValueError as error:
            raise ValueError(f"{folder / TOKEN_FILE}: {error}") from None
    if ca is None:
        ca = os.environ.get("SHARDKV_CA") or (folder / CA_FILE if os.path.lexists(folder / CA_FILE) else "")
    if token is None or not ca:
        return token
    try:
        caller_context(path := user_path(ca).absolute())
    except ValueError as error:
        raise ValueError(without_tokens(str(error))) from None
    return replace(token, ca=path)


def _located(where: Where, options: Options) -> tuple[tuple[str, ...], Options]:
    """The addresses of the controllers, and the options, with what the cluster's directory says. Raises `ValueError`."""
    if unknown := sorted(options.keys() - Options.__annotations__.keys()):
        raise TypeError(f"there is no option {unknown[0]!r}: the options are {', '.join(Options.__annotations__)}")
    folder = None
    try:
        addresses = where if isinstance(where, Contacts) else address_list(where)
    except ValueError:
        if not isinstance(where, str | os.PathLike):
            raise
        folder = user_path(where)
        if isinstance(where, str) and ":" in where and "/" not in where and not folder.exists():
            raise
        addresses, cluster = read_contact(folder)
        options = {**options, "cluster": cluster}
    if (token := find_token(folder, options.get("token"), options.get("ca"))) is not None:
        options = {**options, "token": _Unshown(token.text), "ca": token.ca or ""}
    return addresses, options
