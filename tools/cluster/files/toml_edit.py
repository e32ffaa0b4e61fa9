"""An editor for TOML files that people also edit by hand. It preserves their comments, order and formatting."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from shardkv.store.presence import exists
from shardkv.tools.cluster.files.toml_file import (
    SettingsError,
    as_settings_errors,
    permission_warning,
    toml_text,
    write_durably,
)
from shardkv.user_files import MAX_TOML_FILE_BYTES, parse_toml, read_text


class TomlEdit:
    """A pending edit of one TOML file. If the file does not exist, it starts with the values `new`. Raises
    `SettingsError`.

    tomlkit is slow to import, so it is used only to change a file or to read a comment.
    """

    def __init__(self, path: Path, new: Mapping[str, Any] | None = None) -> None:
        self._path = path
        self._changed = new is not None and not exists(path)
        with as_settings_errors(path):
            self._text = toml_text(new or {}) if self._changed else read_text(path, MAX_TOML_FILE_BYTES)
            self.values = parse_toml(self._text)
        self._document: Any = None

    def _parsed(self) -> Any:
        import tomlkit

        if self._document is None:
            with as_settings_errors(self._path):
                self._document = tomlkit.parse(self._text)
        return self._document

    def comment(self, key: str) -> str:
        """Return the comment at the end of the line of `key`, or "" if there is none."""
        if key not in self.values or ("#" not in self._text and self._document is None):
            return ""
        trivia = getattr(self._parsed().item(key), "trivia", None)  # a table in several pieces has none
        return "" if trivia is None else str(trivia.comment).lstrip("#").strip()

    def set(self, key: str, value: Any, comment: str = "") -> None:
        """Set the top-level `key` to `value`, or remove it if `value` is None. Add `comment` unless the key already has
        one."""
        comment = comment if value is not None and not self.comment(key) else ""
        if self.values.get(key) == value and not comment:
            return
        _edit_value(self._parsed(), key, self.values.get(key), value)
        if comment and hasattr(item := self._document.item(key), "comment"):
            item.comment(comment)
        if value is None:
            del self.values[key]
        else:
            self.values[key] = value
        self._changed = True

    def save(self, *, secret: bool = False) -> None:
        """Write the file durably, if it has changed, or has a secret that others may read."""
        text = self._text
        if self._changed and self._document is not None:
            text = self._document.as_string()
            with as_settings_errors(self._path):
                if parse_toml(text) != self.values:
                    raise SettingsError(
                        f"{self._path}: cannot be changed as it is laid out: write each table in one piece"
                    )
        if self._changed or (secret and permission_warning(self._path)):
            write_durably(self._path, text, secret=secret)


def _edit_value(table: Any, key: str, old: Any, new: Any) -> None:
    """Change `table[key]` from `old` to `new` with the smallest edit, so that the formatting of unchanged parts
    survives."""
    if new is None:
        del table[key]
    elif isinstance(old, dict) and isinstance(new, dict):
        for inner in {**old, **new}:
            _edit_value(table[key], inner, old.get(inner), new.get(inner))
    elif isinstance(old, list) and isinstance(new, list):
        for place, value in enumerate(new):
            if place >= len(old):
                table[key].append(value)
            elif old[place] != value:
                table[key][place] = value
        for place in reversed(range(len(new), len(old))):
            del table[key][place]
    elif old != new:
        table[key] = new
