"""Have the kernel refuse this process's changes of files outside of some folders. See landlock(7)."""

from __future__ import annotations

import ctypes
import os
import struct
from collections.abc import Iterable

_CREATE_RULESET, _ADD_RULE, _RESTRICT_SELF = 444, 445, 446
_ASK_FOR_VERSION = _RULE_PATH_BENEATH = 1
_PR_SET_NO_NEW_PRIVS = 38
_LEAST_VERSION = 3
"""That of Linux 6.2, the first that covers all of `_ALL_CHANGES`."""
_FILE_CHANGES = 1 << 1 | 1 << 14
"""The rights to write and to truncate."""
_ALL_CHANGES = _FILE_CHANGES | sum(1 << bit for bit in range(4, 14))
"""Those, and the rights to remove, to make and to move each kind of file."""


def allow_changes_only_in(folders: Iterable[str]) -> None:
    """Restrict this process and its later children for good. Do nothing if the kernel does not offer Landlock.
    `/dev/null` stays writable."""
    if _call(_CREATE_RULESET, None, 0, _ASK_FOR_VERSION) < _LEAST_VERSION:
        return
    rules = _checked(_call(_CREATE_RULESET, struct.pack("=Q", _ALL_CHANGES), 8, 0))
    for path, rights in (dict.fromkeys(folders, _ALL_CHANGES) | {os.devnull: _FILE_CHANGES}).items():
        place = os.open(path, os.O_PATH)  # type: ignore[attr-defined, unused-ignore]
        _checked(_call(_ADD_RULE, rules, _RULE_PATH_BENEATH, struct.pack("=Qi", rights, place), 0))
        os.close(place)
    _checked(_libc().prctl(_PR_SET_NO_NEW_PRIVS, *map(ctypes.c_ulong, (1, 0, 0, 0))))
    _checked(_call(_RESTRICT_SELF, rules, 0))
    os.close(rules)


def _libc() -> ctypes.CDLL:
    return ctypes.CDLL(None, use_errno=True)


def _call(*arguments: int | bytes | None) -> int:
    return int(_libc().syscall(*(ctypes.c_long(one) if isinstance(one, int) else one for one in arguments)))


def _checked(result: int) -> int:
    if result < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return result
