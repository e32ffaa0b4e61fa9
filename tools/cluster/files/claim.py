"""Checks and setup for turning a folder into a cluster's directory without harming the files already in it."""

from __future__ import annotations

import errno
import os
import stat
from contextlib import suppress
from fnmatch import fnmatchcase
from pathlib import Path

from shardkv.peer.first_format import MIGRATION_WORK_DIR_NAME
from shardkv.places import (
    CA_FILE,
    CLUSTER_LOCK_FILE,
    LOGS_FOLDER,
    MANIFEST_FILE,
    PEER_NAME_GLOB,
    RUN_FOLDER,
    SECRET_FILE,
    TOKEN_FILE,
)
from shardkv.raftlog.net.access import Token
from shardkv.store.directory import DATA_FILE, list_non_ignored_names, sync_file, wrong_owner_hint
from shardkv.store.presence import exists, is_dir
from shardkv.tools.cluster.files.toml_file import SettingsError, as_settings_errors, write_durably
from shardkv.tools.common.failure import warn
from shardkv.user_files import MAX_TOKEN_FILE_BYTES, read_text

REPLACED_PEER_SUFFIX = ".replaced"
"""The suffix that `shardkv peer replace` appends to a peer's old directory."""
PRE_MIGRATION_DATA_FOLDER_NAME = "before-upgrade"
"""The folder inside the cluster's directory in which the original data is kept after the migration."""
REMOVED_PEER_SUFFIX = ".removed"
"""The suffix that `shardkv peer remove` appends to a removed peer's directory."""
REPLACED_DATA_SUBFOLDER = "replaced"
"""The subfolder of a peer's directory that receives the old data if the directory itself cannot be renamed."""
GITIGNORE_FILE = ".gitignore"
CLUSTER_FILE_PATTERNS = (
    *(GITIGNORE_FILE, MANIFEST_FILE, SECRET_FILE, TOKEN_FILE, CA_FILE, "ca.key", PEER_NAME_GLOB),
    *(CLUSTER_LOCK_FILE, LOGS_FOLDER, RUN_FOLDER, MIGRATION_WORK_DIR_NAME, ".*.new"),
    f"{PRE_MIGRATION_DATA_FOLDER_NAME}*",
)
"""Glob patterns for everything that commands put into a cluster's directory."""
SECRET_FILE_PATTERNS = (SECRET_FILE, TOKEN_FILE, "ca.key", PEER_NAME_GLOB)
SECRET_COPY_PATTERNS = (
    *(f"{mark}{name.rstrip('*')}*" for name in SECRET_FILE_PATTERNS for mark in ("", "[.#]")),
    "*.token",
)
"""Patterns for the copies of secrets that editors and people leave there."""


def file_ownership_hint(directory: Path) -> str:
    """Return a hint to append to an error message if a database in `directory` is inaccessible because another user
    owns it. Otherwise return ""."""
    for place in (directory / "log", directory / "state"):
        if os.path.lexists(place) and not os.access(place, os.R_OK | os.W_OK | os.X_OK, effective_ids=True):
            return wrong_owner_hint(PermissionError(errno.EACCES, "", place))
    return ""


def refuse_store_or_peer_directory(folder: Path) -> None:
    """Raise `SettingsError` if the folder is a store, a peer's directory or a database. With a cluster's files in it,
    it could not be opened any more."""
    if exists(folder / "log" / DATA_FILE) or exists(folder / DATA_FILE):
        raise SettingsError(
            f"{folder} has the data of a peer or another database: give the cluster a folder of its own"
        )
    if exists(folder / "state" / DATA_FILE):
        from shardkv.shell import command  # `get` and `put` load this module

        raise SettingsError(
            f"{folder} is a store: give the cluster a folder of its own; "
            f"`{command('shardkv up', from_=folder)}` copies the keys"
        )


def check_existing_token_and_ca_files(folder: Path) -> None:
    """Check the existing token and CA files in `folder` that `up` would adopt for a new cluster, such as those of
    another cluster's client. Make adopted tokens private and warn about them. Raise `SettingsError` if no peer could
    start with these files."""
    if os.path.lexists(folder / CA_FILE):
        raise SettingsError(f"{folder / CA_FILE} exists, but no cluster: move it away, or name another --dir")
    for name, role in ((SECRET_FILE, "secret"), (TOKEN_FILE, "operator's token")):
        if exists(path := folder / name):
            with as_settings_errors(path):
                Token.parse(read_text(path, MAX_TOKEN_FILE_BYTES))
            if path.stat().st_mode & stat.S_IROTH:  # as `echo` leaves it
                with suppress(OSError):  # it is another user's, or mounted read-only
                    path.chmod(0o600)
            warn(f"{path} was there already, and is now the {role} of this cluster")


def non_cluster_file_names(folder: Path) -> list[str]:
    """Return the names in `folder` that do not belong to a cluster, ignoring hidden files."""
    names = list_non_ignored_names(folder) if is_dir(folder) else ()
    return [name for name in names if not any(fnmatchcase(name, pattern) for pattern in (*CLUSTER_FILE_PATTERNS, ".*"))]


def ignore_in_git(folder: Path) -> None:
    """Keep the cluster's files out of git. They are named one by one: the folder may have the user's files, too. If the
    user has an ignore file there that does not cover the secrets, the patterns are appended to it."""
    path = folder / GITIGNORE_FILE
    is_new = not exists(path)
    names = dict.fromkeys((*CLUSTER_FILE_PATTERNS, *SECRET_COPY_PATTERNS))
    patterns = (f"/{name}\n" for name in names if is_new or name != GITIGNORE_FILE)  # the user's file belongs in git
    text = "# Written by shardkv: the data and the secrets of a cluster.\n" + "".join(patterns)
    if is_new:
        write_durably(path, text)
    elif not _ignores_secrets(old := path.read_bytes()):
        with path.open("ab") as file:
            file.write((b"\n" if old and not old.endswith(b"\n") else b"") + text.encode())
        sync_file(path)


def _ignores_secrets(ignore_file: bytes) -> bool:
    """Return whether an ignore file with these contents covers every kind of file that holds a secret."""
    is_ignored = dict.fromkeys((SECRET_FILE, TOKEN_FILE, "ca.key", "server-0-0.toml", "server-0-0.key"), False)
    for line in map(os.fsdecode, ignore_file.splitlines()):
        pattern = line.rstrip(" ").removeprefix("!").removeprefix("**/").removeprefix("/")
        for name in is_ignored:
            if fnmatchcase(name, pattern):  # the last line that matches decides
                is_ignored[name] = not line.startswith("!")
    return all(is_ignored.values())
