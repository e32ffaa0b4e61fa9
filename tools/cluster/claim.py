"""Make a folder the directory of a cluster, without harm to what is in it."""

from __future__ import annotations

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
from shardkv.store.directory import DATA_FILE
from shardkv.tools.cluster.toml_file import SettingsError, write_durably
from shardkv.tools.failure import warn

IGNORE_FILE = ".gitignore"
OWN_NAMES = (
    *(IGNORE_FILE, MANIFEST_FILE, SECRET_FILE, TOKEN_FILE, CA_FILE, "ca.key", PEER_PATTERN),
    *(LOCK_FILE, LOGS_FOLDER, RUN_FOLDER, WORK, "before-upgrade*", ".*.new"),
)
"""Patterns for all that commands put into a cluster's directory."""


def refuse_other_data(folder: Path) -> None:
    """Raise `SettingsError` if the folder is a store, a peer's directory or a database. With a cluster's files in it, it
    could not be opened any more."""
    if (folder / "log" / DATA_FILE).exists() or (folder / DATA_FILE).exists():
        raise SettingsError(
            f"{folder} has the data of a peer or another database: give the cluster a folder of its own"
        )
    if (folder / "state" / DATA_FILE).exists():
        raise SettingsError(
            f"{folder} is a store: give the cluster a folder of its own; `shardkv up --from {folder}` copies the keys"
        )


def other_files(folder: Path) -> list[str]:
    """The names of what is in the folder and is not a cluster's. Hidden files do not count."""
    paths = folder.iterdir() if folder.is_dir() else ()
    return sorted(path.name for path in paths if not any(map(path.match, (*OWN_NAMES, ".*", "lost+found"))))


def ignore_in_git(folder: Path, *, quietly: bool = False) -> None:
    """Keep the cluster's files out of git. They are named one by one: the folder may have the user's files, too. An ignore
    file of the user's is not changed."""
    path = folder / IGNORE_FILE
    if not path.exists():
        lines = ["# Written by shardkv: the data and the secrets of a cluster.", *(f"/{name}" for name in OWN_NAMES)]
        write_durably(path, "\n".join(lines) + "\n")
    elif not quietly and not {b"*", f"/{SECRET_FILE}".encode(), SECRET_FILE.encode()} & {*path.read_bytes().split()}:
        warn(f"{path} is left as it is: add {SECRET_FILE}, {TOKEN_FILE}, *.key and {PEER_PATTERN}, which have secrets")
