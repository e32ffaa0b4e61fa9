"""Make a folder the directory of a cluster, without harm to what is in it."""

from __future__ import annotations

import errno
import os
from fnmatch import fnmatchcase
from pathlib import Path

from shardkv.peer.first_format import WORK
from shardkv.places import (
    CA_FILE,
    LOCK_FILE,
    LOGS_FOLDER,
    MANIFEST_FILE,
    PEER_PATTERN,
    RUN_FOLDER,
    SECRET_FILE,
    TOKEN_FILE,
)
from shardkv.raftlog.net.access import Token
from shardkv.store.directory import DATA_FILE, names_in_use, wrong_owner_hint
from shardkv.tools.cluster.files.toml_file import SettingsError, as_settings_errors, write_durably
from shardkv.tools.common.failure import warn
from shardkv.user_files import TOKEN_FILE_BYTES, read_text

REPLACED = ".replaced"
"""`shardkv peer replace` keeps the old directory of a peer under its name with this ending."""
REMOVED = ".removed"
"""So does `shardkv peer remove`."""
INSIDE = "replaced"
"""The old data is in this directory inside the peer's own, if that cannot be renamed."""
IGNORE_FILE = ".gitignore"
OWN_NAMES = (
    *(IGNORE_FILE, MANIFEST_FILE, SECRET_FILE, TOKEN_FILE, CA_FILE, "ca.key", PEER_PATTERN),
    *(LOCK_FILE, LOGS_FOLDER, RUN_FOLDER, WORK, "before-upgrade*", ".*.new"),
)
"""Patterns for all that commands put into a cluster's directory."""
SECRET_NAMES = (SECRET_FILE, TOKEN_FILE, "ca.key", PEER_PATTERN)
COPY_NAMES = (*(f"{mark}{name.rstrip('*')}*" for name in SECRET_NAMES for mark in ("", "[.#]")), "*.token")
"""Patterns for the copies of secrets that editors and people leave there."""


def other_owner_hint(directory: Path) -> str:
    """Return an ending for a sentence if a database in this directory, of a peer or a store, is closed to this user because
    it belongs to another one. Otherwise return ""."""
    for place in (directory / "log", directory / "state"):
        if os.path.lexists(place) and not os.access(place, os.R_OK | os.W_OK | os.X_OK, effective_ids=True):
            return wrong_owner_hint(PermissionError(errno.EACCES, "", place))
    return ""


def refuse_other_data(folder: Path) -> None:
    """Raise `SettingsError` if the folder is a store, a peer's directory or a database. With a cluster's files in it, it
    could not be opened any more."""
    if (folder / "log" / DATA_FILE).exists() or (folder / DATA_FILE).exists():
        raise SettingsError(
            f"{folder} has the data of a peer or another database: give the cluster a folder of its own"
        )
    if (folder / "state" / DATA_FILE).exists():
        from shardkv.shell import command  # `get` and `put` load this module

        raise SettingsError(
            f"{folder} is a store: give the cluster a folder of its own; "
            f"`{command('shardkv up', from_=folder)}` copies the keys"
        )


def check_found_files(folder: Path) -> None:
    """Before `up` makes a cluster: look at the files that it would take as its own, such as those of another cluster's
    client. Raises `SettingsError` if no peer could start with them."""
    if os.path.lexists(folder / CA_FILE):
        raise SettingsError(f"{folder / CA_FILE} exists, but no cluster: move it away, or name another --dir")
    for name, role in ((SECRET_FILE, "secret"), (TOKEN_FILE, "operator's token")):
        if (path := folder / name).exists():
            with as_settings_errors(path):
                Token.parse(read_text(path, TOKEN_FILE_BYTES))
            warn(f"{path} was there already, and is now the {role} of this cluster")


def other_files(folder: Path) -> list[str]:
    """The names of what is in the folder and is not a cluster's. Hidden files do not count."""
    names = names_in_use(folder) if folder.is_dir() else ()
    return [name for name in names if not any(fnmatchcase(name, pattern) for pattern in (*OWN_NAMES, ".*"))]


def ignore_in_git(folder: Path, *, quietly: bool = False) -> None:
    """Keep the cluster's files out of git. They are named one by one: the folder may have the user's files, too. An ignore
    file of the user's is not changed."""
    path = folder / IGNORE_FILE
    if not path.exists():
        names = dict.fromkeys((*OWN_NAMES, *COPY_NAMES))
        lines = ["# Written by shardkv: the data and the secrets of a cluster.", *(f"/{name}" for name in names)]
        write_durably(path, "\n".join(lines) + "\n")
    elif not quietly and not _ignores_secrets(path):
        warn(f"{path} is left as it is: add {SECRET_FILE}, {TOKEN_FILE}, *.key and {PEER_PATTERN}, which have secrets")


def _ignores_secrets(ignore_file: Path) -> bool:
    """Whether it has a pattern for each kind of file with a secret."""
    patterns = [os.fsdecode(line).strip().removeprefix("/") for line in ignore_file.read_bytes().splitlines()]
    names = (SECRET_FILE, TOKEN_FILE, "ca.key", "server-0-0.toml", "server-0-0.key")
    return all(any(fnmatchcase(name, pattern) for pattern in patterns) for name in names)
