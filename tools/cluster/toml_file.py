"""Small TOML files: read with clear errors, written durably.

**The rule**: each mistake in a file becomes a `SettingsError` of one line. It names the file and the key, and says
what would be right. A `TomlTable` also rejects keys that nobody asked for, so a typing error does not go unnoticed.
"""

from __future__ import annotations

import json
import os
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from difflib import get_close_matches
from pathlib import Path
from typing import Any

from shardkv.raftlog.net.access import Token
from shardkv.raftlog.net.address import Address, address_list, address_text, parse_address
from shardkv.store.directory import sync_directory
from shardkv.user_files import read_toml, user_path

SECRET_MODE = 0o600


class SettingsError(Exception):
    """Something is wrong in a file. The text is one line with the file, the key, and what would be right."""


# --- reading ---------------------------------------------------------------------------------------------------------


@contextmanager
def reading(path: Path) -> Iterator[None]:
    """Turn what goes wrong while this file is read into a `SettingsError`."""
    try:
        yield
    except FileNotFoundError:
        raise SettingsError(f"{path}: there is no such file") from None
    except OSError as error:
        raise SettingsError(f"{path}: cannot be read: {error.strerror}") from error
    except ValueError as error:
        raise SettingsError(f"{path}: {error}") from error


@dataclass
class TomlTable:
    """A table of a TOML file. Ask for each key by its type, then call `end`. All methods raise `SettingsError`."""

    path: Path
    values: dict[str, Any]
    prefix: str = ""
    asked: set[str] = field(default_factory=set)

    @classmethod
    def read(cls, path: Path) -> TomlTable:
        """The whole file as a table."""
        with reading(path):
            return cls(path, read_toml(path))

    def __contains__(self, key: str) -> bool:
        self.asked.add(key)
        return key in self.values

    def wrong(self, key: str, why: str) -> SettingsError:
        """The error that says `why` the value of `key` is wrong."""
        return SettingsError(f"{self.path}: {self.prefix}{key}: {why}")

    def end(self) -> None:
        """Reject the file if it has a key that nobody asked for."""
        for key in self.values:
            if key not in self.asked:
                near = get_close_matches(key, sorted(self.asked - set(self.values)) or sorted(self.asked), 1)
                hint = f"; did you mean {self.prefix}{near[0]}?" if near else ""
                if self.prefix and not near:
                    hint = f"; if it is not meant for [{self.prefix[:-1]}], move it above the first [table]"
                raise SettingsError(f"{self.path}: {self.prefix}{key}: unknown key{hint}")

    def _value(self, key: str, default: Any = None) -> Any:
        self.asked.add(key)
        if key in self.values:
            return self.values[key]
        if default is not None:
            return default
        # An unknown key that looks like the missing one is probably a typing error.
        strange = get_close_matches(key, [name for name in self.values if name not in self.asked], 1, 0.7)
        hint = f"; the file has {self.prefix}{strange[0]}: did you mean {self.prefix}{key}?" if strange else ""
        if not self.values and not self.prefix:
            hint = "; the file is empty"
        raise self.wrong(key, f"missing{hint}")

    def text(self, key: str, default: str | None = None) -> str:
        """A string that is not empty."""
        value = self._value(key, default)
        if type(value) is not str or not value:
            raise self.wrong(key, f"must be text in quotes, not {_shown(value)}")
        return value

    def integer(self, key: str, least: int, most: int, default: int | None = None) -> int:
        """An integer from `least` to `most`."""
        value = self._value(key, default)
        if type(value) is not int or not least <= value <= most:
            allowed = f"an integer of {least}..{most}" if least < most else str(least)
            quotes = ": write it without quotes" if type(value) is str and value.strip().isdecimal() else ""
            raise self.wrong(key, f"must be {allowed}, not {_shown(value)}{quotes}")
        return value

    def version(self, key: str, newest: int, default: int | None = None) -> int:
        """The number of a format, from 1 to `newest`."""
        value = self._value(key, default)
        if type(value) is int and value > newest:
            raise self.wrong(key, f"is {value}, but this program reads up to {newest}: use a newer program")
        return self.integer(key, 1, newest, default)

    def boolean(self, key: str, default: bool) -> bool:
        """True or false."""
        value = self._value(key, default)
        if type(value) is not bool:
            raise self.wrong(key, f"must be true or false, not {_shown(value)}")
        return value

    def place(self, key: str) -> Path:
        """A path, relative to this file. Links are not followed, because renewing a certificate may change them."""
        try:
            return user_path(self.text(key), self.path.parent.resolve())
        except ValueError as error:
            raise self.wrong(key, str(error)) from error

    def token(self, key: str) -> Token:
        """A token. An error does not show it."""
        try:
            return Token.parse(self.text(key))
        except ValueError as error:
            raise self.wrong(key, str(error)) from error

    def hex(self, key: str, length: int) -> bytes:
        """`length` bytes in hex."""
        text = self.text(key).strip()
        try:
            value = bytes.fromhex(text)
        except ValueError:
            value = b""
        if len(value) != length or len(text) != 2 * length:
            raise self.wrong(key, f"must be {length} bytes as {2 * length} hex digits, not {_shown(text)}")
        return value

    def choice(self, key: str, choices: tuple[str, ...], default: str) -> str:
        """One of the `choices`."""
        value = self.text(key, default).strip()
        if value not in choices:
            raise self.wrong(key, f"must be one of {', '.join(choices)}, not {_shown(value)}")
        return value

    def address(self, key: str) -> Address:
        """An address."""
        return self._address(key, self.text(key))

    def _address(self, key: str, text: str) -> Address:
        try:
            return parse_address(text.strip())
        except ValueError as error:
            raise self.wrong(key, str(error)) from error

    def addresses(self, key: str) -> tuple[str, ...]:
        """A list of at least one address."""
        found = self._value(key)
        listed = [found] if type(found) is str else found
        if type(listed) is not list or not listed or any(type(text) is not str for text in listed):
            raise self.wrong(key, f'must be a list like ["127.0.0.1:20001"], not {_shown(found)}')
        try:
            return address_list(listed)
        except ValueError as error:
            raise self.wrong(key, str(error)) from error

    def routes(self, key: str) -> dict[str, str]:
        """A table from address to address. Empty if the key is missing."""
        found = self._value(key, {})
        if type(found) is not dict or any(type(text) is not str for text in found.values()):
            raise self.wrong(key, f'must be a table with lines like "127.0.0.1:1" = "127.0.0.1:2", not {_shown(found)}')
        return {
            address_text(self._address(key, meant)): address_text(self._address(key, dialled))
            for meant, dialled in found.items()
        }

    def table(self, key: str) -> TomlTable:
        """The table `[key]`."""
        found = self._value(key)
        if type(found) is not dict:
            raise self.wrong(key, f"must be a table, not {_shown(found)}")
        return TomlTable(self.path, found, f"{self.prefix}{key}.")

    def integers(self, key: str, least: int, most: int) -> tuple[int, ...]:
        """A list of integers from `least` to `most`."""
        found = self._value(key)
        if type(found) is not list or any(type(value) is not int or not least <= value <= most for value in found):
            raise self.wrong(key, f"must be a list of integers of {least}..{most}, not {_shown(found)}")
        return tuple(found)

    def numbered(self, key: str, most: int) -> dict[int, TomlTable]:
        """The tables `[key.0]`, `[key.1]` and so on, by number. There must be 1 to `most`."""
        found = self._value(key)
        if type(found) is not dict or not 1 <= len(found) <= most:
            raise self.wrong(key, f"must be 1..{most} tables [{self.prefix}{key}.0] and so on, not {_shown(found)}")
        tables = {}
        for name, values in found.items():
            if not (name.isascii() and name.isdecimal() and str(int(name[:10])) == name):
                raise self.wrong(f"{key}.{name}", "must be a number")
            if type(values) is not dict:
                raise self.wrong(f"{key}.{name}", f"must be a table, not {_shown(values)}")
            tables[int(name)] = TomlTable(self.path, values, f"{self.prefix}{key}.{name}.")
        return dict(sorted(tables.items()))


def _shown(value: Any) -> str:
    return f"{json.dumps(value, default=str):.60}"


# --- writing ---------------------------------------------------------------------------------------------------------


def toml_text(values: Mapping[str, Any]) -> str:
    """TOML with these values: strings, integers, booleans, lists of them, and tables."""
    lines: list[str] = []
    _write_table(lines, "", values)
    return "\n".join(lines) + "\n"


def _key_text(key: str) -> str:
    bare = key.isascii() and key.replace("_", "").replace("-", "").isalnum()
    return key if bare else json.dumps(key)


def _write_table(lines: list[str], name: str, values: Mapping[str, Any]) -> None:
    plain = {key: value for key, value in values.items() if not isinstance(value, Mapping)}
    if name and plain:
        lines += ["", f"[{name}]"]
    # JSON writes strings, integers, booleans and lists as TOML does, except the character DEL.
    lines += [
        f"{_key_text(key)} = {json.dumps(value, ensure_ascii=False).replace(chr(127), chr(92) + 'u007f')}"
        for key, value in plain.items()
    ]
    for key, value in values.items():
        if isinstance(value, Mapping):
            _write_table(lines, f"{name}.{key}" if name else key, value)


def write_durably(path: Path, text: str, *, secret: bool = False) -> None:
    """Replace the file in one step, durably. If it is a link, that stays, and so do the file's owner and mode.

    **Every secret is written by this function**, with `secret`: the file has mode 0600 from its first byte on."""
    path = Path(os.path.realpath(path))
    old = path.stat() if path.exists() else None
    beside = path.with_name(f".{path.name}.new")
    beside.unlink(missing_ok=True)
    handle = os.open(beside, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, SECRET_MODE if secret else 0o666)
    try:
        with os.fdopen(handle, "w", encoding="utf-8") as file:
            if old is not None:
                with suppress(PermissionError):  # only root can, and must not take a peer's file away from its user
                    os.fchown(handle, old.st_uid, old.st_gid)
                    os.fchmod(handle, SECRET_MODE if secret else old.st_mode & 0o777)
            file.write(text)
            file.flush()
            os.fsync(handle)
        beside.replace(path)
    except OSError as error:
        beside.unlink(missing_ok=True)
        raise OSError(error.errno, error.strerror, str(path)) from error
    sync_directory(path.parent)


def exposure(path: Path) -> str:
    """A warning if every user, or the file's group, may read this file with a secret. Otherwise ""."""
    mode = path.stat().st_mode & 0o777
    if not mode & 0o044:
        return ""
    return f"{path} has the cluster's secret, and other users may read it (mode {mode:o}): run `chmod 600` on it"
