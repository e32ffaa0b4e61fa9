"""The settings of a peer from the options of `shardkv serve` and their variables. They are the same for a whole group.

`setting_table` has the rows, and checks the values as those of a file. Only variables that have a row are read: Kubernetes
sets others that begin alike, for each service.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import replace
from hashlib import sha256
from pathlib import Path
from typing import Any

from shardkv.peer.settings import PeerSettings
from shardkv.raftlog.net.access import Token
from shardkv.raftlog.net.address import parse_address
from shardkv.tools.cluster.files.peer_file import settings_of
from shardkv.tools.cluster.files.setting_table import (
    BOOLEAN,
    INCARNATIONS,
    KEYS,
    MAX_GROUP_PEERS,
    REQUIRED,
    File,
    Setting,
    option_name,
    read_fields,
    variable_name,
)
from shardkv.tools.cluster.files.toml_file import SettingsError, TomlTable, exposure, reading, shown
from shardkv.user_files import TOKEN_FILE_BYTES, read_text

EVERYBODY = 0o004
"""A secret's file may be read by its group: that is how a pod's user gets a file that root owns."""


class _Options(TomlTable):
    """Paths are relative to the current directory."""

    def wrong(self, key: str, why: str) -> SettingsError:
        """See `TomlTable`."""
        return SettingsError(f"{option_name(key)} (or {variable_name(key)}): {why}")


def read_options(
    given: Mapping[str, str], variables: Mapping[str, str], host_name: str
) -> tuple[PeerSettings, list[str]]:
    """The settings, and warnings about their files. `given` has the options by their keys; they override the variables. An
    empty text counts as none. Raises `SettingsError`."""
    found = _Options(Path("options"), {})
    for row in KEYS[File.OPTIONS]:
        if text := given.get(row.key, variables.get(variable_name(row.key), "")).strip():
            found.values[row.key] = _typed(row, text)
        elif row.default is REQUIRED:
            raise found.wrong(row.key, "is missing, and no settings file is named")
    values = read_fields(File.OPTIONS, found)
    peers = dict(enumerate(map(parse_address, values.pop("peers"))))
    if len(peers) > MAX_GROUP_PEERS:
        raise found.wrong("peers", f"{len(peers)} peers, at most {MAX_GROUP_PEERS} are allowed")
    if values["peer"] is None:
        if not (number := re.search(r"-([0-9]{1,9})$", host_name.partition(".")[0])):
            raise found.wrong("peer", f"is missing, and the host's name {shown(host_name)} does not end with -NUMBER")
        values["peer"] = int(number[1])
    if values["peer"] not in peers:
        raise found.wrong("peers", f"has {len(peers)} addresses, and so none for peer {values['peer']}")
    incarnations = values.pop("incarnations") or [_first_incarnation(values, peer) for peer in peers]
    if len(incarnations) != len(peers):
        raise found.wrong("incarnations", f"must be {len(peers)} numbers, one for each of --peers")
    secret_file, admin_file = values.pop("secret_file"), values.pop("admin_file")
    secrets, (admin,) = _tokens(secret_file, 2), _tokens(admin_file, 1)
    if any(one.secret == admin.secret for one in secrets):
        raise found.wrong("admin_file", "has the cluster's secret, and not the operator's token")
    if secrets[0].encrypt != secrets[-1].encrypt:
        raise SettingsError(f"{secret_file}: both secrets must have the same word before their digits, or none")
    values["secret"] = replace(secrets[0], second=b"".join(one.secret for one in secrets[1:]))
    settings = settings_of(found, {**values, "admin": admin.verifier}, peers, dict(enumerate(incarnations)))
    return settings, [exposure(file, EVERYBODY) for file in (secret_file, admin_file)]


def _typed(row: Setting, text: str) -> Any:
    """The value that a file would have. What has no such form stays a text, which the row refuses."""
    if row.kind is BOOLEAN:
        return {"true": True, "1": True, "false": False, "0": False}.get(text.lower(), text)
    if row.kind is INCARNATIONS:
        return [_number(part.strip()) for part in text.split(",")]
    return _number(text) if isinstance(row.kind.allowed, range) else text


def _number(text: str) -> int | str:
    return int(text) if re.fullmatch("-?[0-9]{1,20}", text) else text


def _first_incarnation(values: Mapping[str, Any], peer: int) -> int:
    """All peers of a group must come to the same one. It is small, so those of `ctrl renew` are greater."""
    return 1 + int.from_bytes(sha256(values["cluster"] + b"%d/%d" % (values["gid"], peer)).digest()[:6])


def _tokens(path: Path, most: int) -> list[Token]:
    with reading(path):
        lines = read_text(path, TOKEN_FILE_BYTES).split()
        if not 1 <= len(lines) <= most:
            raise ValueError(f"must have {'one token' if most == 1 else 'one or two secrets'}, not {len(lines)} words")
        return [Token.parse(line) for line in lines]
