"""The settings of a peer from the options of `shardkv serve` and their environment variables. All peers of a group can
use the same options.

`setting_table` has the rows, and checks the values as those of a file. Only variables that have a row are read:
Kubernetes sets others with the same prefix for each service.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import replace
from hashlib import sha256
from pathlib import Path
from typing import Any

from shardkv.peer.settings import PeerSettings
from shardkv.raftlog.net.access import Token
from shardkv.raftlog.net.address import Address, parse_address
from shardkv.store.directory import list_non_ignored_names
from shardkv.store.presence import exists, is_dir
from shardkv.tools.cluster.files.peer_file import build_peer_settings
from shardkv.tools.cluster.files.setting_table import (
    BOOLEAN_KIND,
    INCARNATIONS_KIND,
    MAX_GROUP_PEERS,
    REQUIRED,
    SERVER_LIMITS_KIND,
    SETTINGS_BY_FILE_KIND,
    FileKind,
    Setting,
    env_var_name,
    option_name,
    read_fields,
)
from shardkv.tools.cluster.files.toml_file import (
    SettingsError,
    TomlTable,
    as_settings_errors,
    format_value,
    permission_warning,
)
from shardkv.user_files import MAX_TOKEN_FILE_BYTES, read_text, without_secrets

PEER_NUMBER_PREFIX_PATTERN = re.compile(r"^\s*([0-9]{1,9})=")
WORLD_READABLE_BIT = 0o004
"""The permission bit that causes a warning about a secret's file. Group access is allowed, because that is how a pod's
user reads a file that root owns."""


class _OptionTable(TomlTable):
    """The options of `serve`, presented as a TOML table. Paths are relative to the current directory."""

    def key_error(self, key: str, why: str) -> SettingsError:
        """Return an error that names the option and the environment variable for `key`."""
        return SettingsError(f"{option_name(key)} (or {env_var_name(key)}): {why}")

    def table(self, key: str) -> TomlTable:
        """Return the KEY=VALUE pairs of the option `key` as a table whose errors name that option."""
        return _KeyValueTable(self.path, self._value(key), key)


class _KeyValueTable(_OptionTable):
    """The KEY=VALUE pairs of the option `prefix`."""

    def key_error(self, key: str, why: str) -> SettingsError:
        """Return an error that names the option and the offending `key` within it."""
        return super().key_error(self.prefix, f"{without_secrets(key)}: {why}")


def settings_from_options(
    given: Mapping[str, str], variables: Mapping[str, str], host_name: str
) -> tuple[PeerSettings, list[str]]:
    """Build a peer's settings from command-line options and environment `variables`, and return them with warnings
    about the secret files' permissions and the data directory. `given` has the options by key, and overrides the
    variables. An empty text counts as unset. Raises `SettingsError`."""
    found = _OptionTable(Path("options"), {})
    texts = {
        row.key: given.get(row.key, variables.get(env_var_name(row.key), ""))
        for row in SETTINGS_BY_FILE_KIND[FileKind.OPTIONS]
    }
    for row in SETTINGS_BY_FILE_KIND[FileKind.OPTIONS]:
        if text := texts[row.key].strip():
            found.values[row.key] = _parse_option_value(row, text)
        elif row.default is REQUIRED:
            raise found.key_error(row.key, "is missing, and no settings file is named")
    values = read_fields(FileKind.OPTIONS, found)
    peers = _parse_peer_list(found, texts["peers"], values.pop("peers"))
    if values["found"] and list(peers) != list(range(len(peers))):
        raise found.key_error("found", "a new group has the peers 0, 1 and so on: remove this, or each N= from --peers")
    values["peer"] = _own_peer_number(found, values["peer"], list(peers), host_name)
    chosen = values.pop("incarnations")
    incarnations = chosen or [_first_incarnation(values, peer) for peer in peers]
    values["origins"] = chosen or tuple(_first_incarnation(values, peer) for peer in range(MAX_GROUP_PEERS))
    if len(incarnations) != len(peers):
        raise found.key_error("incarnations", f"must be {len(peers)} numbers, one for each of --peers")
    secret_file, admin_file = values.pop("secret_file"), values.pop("admin_file")
    secrets, (admin,) = _read_token_file(secret_file, 2), _read_token_file(admin_file, 1)
    if any(one.secret == admin.secret for one in secrets):
        raise found.key_error("admin_file", "has the cluster's secret, and not the operator's token")
    if secrets[0].encrypt != secrets[-1].encrypt:
        raise SettingsError(f"{secret_file}: both secrets must have the same word before their digits, or none")
    values["secret"] = replace(secrets[0], second=b"".join(one.secret for one in secrets[1:]))
    settings = build_peer_settings(
        found, {**values, "admin": admin.verifier}, peers, dict(zip(peers, incarnations, strict=True))
    )
    warnings = [permission_warning(file, WORLD_READABLE_BIT) for file in (secret_file, admin_file)]
    if texts["data"].lstrip().startswith(("'", '"')):
        warnings.append(_refuse_or_warn_of_quotes(found, settings.directory))
    return settings, warnings


def _refuse_or_warn_of_quotes(found: _OptionTable, directory: Path) -> str:
    """Raise `SettingsError` for a data `directory` whose path was given in quotes, unless the peer already has its data
    there. Then return a warning. `docker run --env-file` keeps quotes, so the path is relative and misses the volume."""
    why = f"begins with a quote, which counts as part of the path, so it means {directory}"
    with as_settings_errors(directory):
        has_data = is_dir(directory) and bool(list_non_ignored_names(directory))
    if not has_data:
        raise found.key_error("data", f"{why}: remove the quotes")
    return str(found.key_error("data", f"{why}: stop the peer, move its data where you meant, and remove the quotes"))


def _parse_peer_list(found: _OptionTable, text: str, addresses: Sequence[str]) -> dict[int, Address]:
    """Return each peer's address by number, in the order of `text`. A peer's number is its position, unless `N=` gives
    it another."""
    if len(addresses) > MAX_GROUP_PEERS:
        raise found.key_error("peers", f"{len(addresses)} peers, at most {MAX_GROUP_PEERS} are allowed")
    peers: dict[int, Address] = {}
    for position, (part, address) in enumerate(zip(text.split(","), addresses, strict=False)):
        number = int(prefix[1]) if (prefix := PEER_NUMBER_PREFIX_PATTERN.match(part)) else position
        if number in peers:
            raise found.key_error("peers", f"has two addresses for peer {number}")
        peers[number] = parse_address(address)
    return peers


def _own_peer_number(found: _OptionTable, peer: int | None, numbers: Sequence[int], host_name: str) -> int:
    """Return this peer's number: `peer` if given, or else the number at the position in `numbers` that the host name
    ends with. The suffix is a position because Kubernetes reuses suffixes, while a group never reuses a peer number."""
    if peer is None:
        if not (ending := re.search(r"-([0-9]{1,9})$", host_name.partition(".")[0])):
            raise found.key_error(
                "peer", f"is missing, and the host's name {format_value(host_name)} does not end with -NUMBER"
            )
        if (peer := int(ending[1])) < len(numbers):
            return numbers[peer]
    elif peer in numbers:
        return peer
    raise found.key_error("peers", f"has {len(numbers)} addresses, and so none for peer {peer}: append its address")


def _parse_option_value(row: Setting, text: str) -> Any:
    """Convert an option's `text` to the value that a settings file would hold. Text that cannot be converted is
    returned as it is, for `row` to reject."""
    if row.kind is BOOLEAN_KIND:
        return {"true": True, "1": True, "false": False, "0": False}.get(text.lower(), text)
    if row.key in ("peers", "controllers"):  # a controller may get the same text for both
        return ",".join(PEER_NUMBER_PREFIX_PATTERN.sub("", part) for part in text.split(","))
    if row.kind is SERVER_LIMITS_KIND:
        pairs = (part.partition("=") for part in text.removesuffix(",").split(","))
        return {key.strip(): _int_or_text(value.strip()) for key, _, value in pairs}
    if row.kind is INCARNATIONS_KIND:
        return [_int_or_text(part.strip()) for part in text.split(",")]
    return _int_or_text(text) if isinstance(row.kind.allowed, range) else text


def _int_or_text(text: str) -> int | str:
    return int(text) if re.fullmatch("-?[0-9]{1,20}", text) else text


def _first_incarnation(values: Mapping[str, Any], peer: int) -> int:
    """Derive the initial incarnation of `peer` from the cluster id and the gid, so that all peers compute the same one.
    It is small, so that those of `ctrl renew` are higher."""
    return 1 + int.from_bytes(sha256(values["cluster"] + b"%d/%d" % (values["gid"], peer)).digest()[:6])


def _read_token_file(path: Path, most: int) -> list[Token]:
    with as_settings_errors(path):
        if path.name == "-" and not exists(path):
            raise ValueError("there is no such file, and standard input cannot be used here")
        lines = read_text(path, MAX_TOKEN_FILE_BYTES).split()
        if not 1 <= len(lines) <= most:
            raise ValueError(f"must have {'one token' if most == 1 else 'one or two secrets'}, not {len(lines)} words")
        return [Token.parse(line) for line in lines]
