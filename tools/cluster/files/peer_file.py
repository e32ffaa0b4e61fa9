"""Reading and writing a peer's TOML settings file. The file contains nothing that the peer learns while it runs, so it
can be copied or written again at any time. `setting_table` has its keys."""

from __future__ import annotations

import os
from collections.abc import Container
from dataclasses import replace
from pathlib import Path
from typing import Any

from shardkv.peer.first_format import MIGRATION_WORK_DIR_NAME, is_old_settings, upgrade_advice
from shardkv.peer.settings import PeerSettings
from shardkv.places import MANIFEST_FILE, settings_file
from shardkv.raftlog.net.address import Address, address_text, is_loopback
from shardkv.store.presence import exists
from shardkv.tools.cluster.files.setting_table import (
    MAX_GROUP_PEERS,
    MAX_INCARNATION,
    SETTINGS_BY_FILE_KIND,
    FileKind,
    check_tuning_conflicts,
    read_fields,
    toml_values_to_write,
)
from shardkv.tools.cluster.files.toml_edit import TomlEdit
from shardkv.tools.cluster.files.toml_file import SettingsError, TomlTable, format_value, toml_text, write_durably
from shardkv.user_files import read_toml, without_secrets

SETTINGS_FORMAT = 1
"""The format number of `cluster.toml`, and of a peer's file that names no feature level."""
SETTINGS_FORMAT_WITH_LEVEL = 2
"""The format number of a peer's file that names a feature level."""
AUTO_UPDATED_SETTING_COMMENT = "kept up to date by shardkv; remove this comment to set your own"
"""The comment that marks a value of `OVERRIDABLE_KEYS` as written by `up` rather than by the operator."""
OVERRIDABLE_KEYS = tuple(row.key for row in SETTINGS_BY_FILE_KIND[FileKind.PEER] if row.follows)
"""The keys that `up` keeps up to date in a peer's file, unless the operator has set another value."""


def read_versioned_toml(path: Path, newest: int) -> TomlTable:
    """Read a peer's file or `cluster.toml`. Raises `SettingsError` if its format is above `newest` or from the first
    release, or if an upgrade of its folder is unfinished."""
    if exists(path.parent / MIGRATION_WORK_DIR_NAME):
        from shardkv.shell import command  # `get` and `put` load this module

        raise SettingsError(
            f"{path.parent}: its upgrade is not finished: run `{command('shardkv upgrade', dir=path.parent)}`"
        )
    found = TomlTable.read(path)
    found.version("format", newest)
    if is_old_settings(found.values):
        raise SettingsError(upgrade_advice(path))
    return found


def read_settings(path: Path) -> PeerSettings:
    """Read the file of a peer. Raises `SettingsError`."""
    found = read_versioned_toml(path, SETTINGS_FORMAT_WITH_LEVEL)
    values = read_fields(FileKind.PEER, found)
    peers: dict[int, Address] = {}
    incarnations: dict[int, int] = {}
    for number, table in found.numbered_tables("peers", MAX_GROUP_PEERS).items():
        peers[number] = table.address("address")
        incarnations[number] = table.integer("incarnation", 1, MAX_INCARNATION)
        table.end()
    if (peer := values["peer"]) not in peers:
        raise found.key_error("peer", f"peer {peer} is not in [peers], which has {', '.join(map(str, sorted(peers)))}")
    return build_peer_settings(found, values, peers, incarnations)


def build_peer_settings(
    found: TomlTable, values: dict[str, Any], peers: dict[int, Address], incarnations: dict[int, int]
) -> PeerSettings:
    """Build and validate a peer's settings from the `values` that were read from the table `found`. Raises
    `SettingsError` if they are inconsistent."""
    if len(set(peers.values())) != len(peers):
        raise found.key_error("peers", "two peers have the same address")
    values["listen"] = values["listen"] or peers[values["peer"]]
    values["secret"] = replace(values["secret"], ca=values.pop("ca"))
    settings = PeerSettings(peers=peers, incarnations=incarnations, **values)
    found.end()
    _check_settings(settings, found)
    return settings


def refuse_shard_count_mismatch(path: Path, settings: PeerSettings) -> None:
    """Raise `SettingsError` if the manifest of the same cluster is beside a peer's file, and has another number of
    shards."""
    try:
        found = read_toml(path.with_name(MANIFEST_FILE))
    except OSError, ValueError:
        return  # a peer does not need it
    if found.get("cluster") == settings.cluster.hex() and found.get("shards", settings.shards) != settings.shards:
        raise SettingsError(
            f"{path}: shards: is {settings.shards}, but {MANIFEST_FILE} has {format_value(found['shards'])}"
        )


def _check_settings(settings: PeerSettings, found: TomlTable) -> None:
    """Raise `SettingsError` if the settings do not fit together."""
    host = settings.listen[0]
    if "level" in found and found.values["format"] < SETTINGS_FORMAT_WITH_LEVEL:
        raise found.key_error("level", f"a file with a level must have `format = {SETTINGS_FORMAT_WITH_LEVEL}`")
    if settings.cert is None and (settings.key or settings.ca):
        raise found.key_error("cert", "is missing: `key` and `ca` need it")
    if settings.cert is None and settings.encrypt is not False and not is_loopback(host):
        raise found.key_error(
            "listen", f"other machines can reach {without_secrets(host)}: this needs a certificate (`shardkv init`)"
        )
    if settings.redis is not None:
        if settings.gid == 0:
            raise found.key_error(
                "redis", "the controllers do not answer Redis' clients, only the peers of shard groups do"
            )
        if settings.encrypt is not False and not is_loopback(settings.redis[0]):
            host = without_secrets(settings.redis[0])
            raise found.key_error("redis", f"other machines can reach {host}, and this port is not encrypted")


def settings_text(settings: PeerSettings, base: Path) -> str:
    """Return the text of a peer's file that will be stored in the folder `base`."""
    return toml_text(_toml_values(settings, base))


def _toml_values(settings: PeerSettings, base: Path) -> dict[str, Any]:
    assert settings.secret is not None, "a file always has a secret"
    values = toml_values_to_write(FileKind.PEER, settings, base)
    if settings.listen == settings.peers[settings.peer]:
        del values["listen"]
    return {
        "format": SETTINGS_FORMAT_WITH_LEVEL if "level" in values else SETTINGS_FORMAT,
        **values,
        "peers": {
            str(number): {"address": address_text(address), "incarnation": settings.incarnations[number]}
            for number, address in sorted(settings.peers.items())
        },
    }


def write_peer_settings(folder: Path, settings: PeerSettings, base: Path) -> None:
    """Write a peer's file into `folder`, durably. In an existing file, only the values that differ are changed. Only
    the owner may read the file, because it holds the cluster's secret. `base` is the folder in which the file will be
    used. Raises `SettingsError` if the file that is there has a mistake."""
    path = settings_file(folder, settings.name)
    if not exists(path):
        write_durably(path, settings_text(settings, base), secret=True)
        return
    old = read_settings(path)
    if old.directory == settings.directory.resolve():  # by whatever link
        old = replace(old, directory=settings.directory)
    before, after = _toml_values(old, base), _toml_values(settings, base)
    file = TomlEdit(path)
    for key in {**before, **after}:
        if before.get(key) != after.get(key):
            file.set(key, after.get(key))
    file.save(secret=True)


def update_from_manifest(path: Path, settings: PeerSettings, overrule: Container[str], *, local: bool) -> list[str]:
    """Bring a peer's file up to date with `settings`, which come from the manifest. See `Manifest.write_settings`."""
    base = path.parent.resolve()
    wanted = _toml_values(settings, base)
    is_new = not exists(path)
    before = wanted if is_new else _toml_values(_read_settings_of_same_peer(path, settings, local=local), base)
    file, replaced = TomlEdit(path, wanted), []
    for key in dict.fromkeys((*wanted, *OVERRIDABLE_KEYS)):
        there, value = file.values.get(key), wanted.get(key)
        if key in ("data", "level") or (key == "format" and file.values[key] >= wanted[key]) or there is value is None:
            continue
        differs = before.get(key) != value
        if key in OVERRIDABLE_KEYS:
            is_own = there is not None and key not in overrule and file.comment(key) != AUTO_UPDATED_SETTING_COMMENT
            if is_own and (differs or value is None or file.comment(key)):
                continue
            file.set(key, value, AUTO_UPDATED_SETTING_COMMENT if local else "")
        elif differs:
            file.set(key, value)
        if differs and there is not None and key not in overrule and key not in ("format", "routes"):
            was = "" if key in ("secret", "admin", "peers") else f" (it was {format_value(there)})"
            replaced.append(f"{path}: `{key}` is set from the cluster's files{was}: to change it, edit those")
    check_tuning_conflicts(TomlTable(path, file.values))  # the operator's own values may not fit the cluster's
    file.save(secret=True)
    return replaced


def _read_settings_of_same_peer(path: Path, settings: PeerSettings, *, local: bool) -> PeerSettings:
    """Read the existing peer file at `path`. Raises `SettingsError` if it is invalid or belongs to another peer than
    `settings`."""
    way_out = "correct the file, or remove it to get a new one"
    try:
        old = read_settings(path)
    except SettingsError as error:
        raise SettingsError(f"{error}; {way_out}") from error
    if (old.cluster, old.name) != (settings.cluster, settings.name):
        whose = old.name if old.cluster == settings.cluster else "another cluster"
        raise SettingsError(f"{path}: this is a file of {whose}; {way_out}")
    if local and old.directory != Path(os.path.realpath(settings.directory)):
        raise SettingsError(
            f'{path}: data: must be "{settings.name}" for `shardkv up`; make {settings.directory} a link to {old.directory}'
        )
    return old
