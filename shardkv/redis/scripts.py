"""The scripts of known libraries. There is no Lua: a script is known by its SHA-1, and becomes an action."""

from __future__ import annotations

from hashlib import sha1

from shardkv.raftlog.net.access import Role
from shardkv.redis.actions import (
    Action,
    CommandSpec,
    RedisError,
    StepResults,
    Unsupported,
    new_version_step,
    parse_integer,
)
from shardkv.redis.commands import one_if_checks_held, set_if_equal
from shardkv.wire.protocol import (
    AddStep,
    Check,
    DeleteStep,
    ExpireStep,
    GetStep,
    Transact,
)
from shardkv.wire.replies import as_outcome, as_read


def _release_lock(key: bytes, token: bytes) -> Action:
    """Make the action that deletes the lock `key` if it still has the caller's `token`."""
    return Action((Transact((Check(key, value=token),), (DeleteStep(key),)),), one_if_checks_held)


def _renew_lock(key: bytes, token: bytes, ttl: bytes) -> Action:
    """Make the action that resets the ttl of the lock `key` to `ttl` ms, if it still has the caller's `token`. A `ttl`
    of 0 or less changes nothing."""
    steps = (ExpireStep(key, ttl_ms), new_version_step(key)) if (ttl_ms := parse_integer(ttl)) > 0 else ()
    return Action((Transact((Check(key, value=token),), steps),), one_if_checks_held)


def _lock_ttl(key: bytes, token: bytes) -> Action:
    """Make the action that replies with the lock's remaining ttl in ms; 0 if it does not have the caller's `token`, or
    does not expire."""

    def answer(found: StepResults) -> int:
        row = as_read(found[0])
        return max(row.ttl_ms or 0, 0) if row is not None and row.value == token else 0

    return Action((GetStep(key),), answer)


def _compare_and_set(key: bytes, value: bytes, old: bytes, *ttl: bytes) -> Action:
    """Store a value if the key has the old one."""
    action = set_if_equal(key, value, old, *ttl)
    return action._replace(answer=lambda found: action.answer(found) or 0)


def _increment(key: bytes, amount: bytes) -> Action:
    """Do INCRBY."""
    return Action((AddStep(key, parse_integer(amount)),), lambda found: found[0], loud=True)


def _increment_if_present(key: bytes, amount: bytes) -> Action:
    """Do INCRBY if the key exists. Otherwise the reply is null."""
    step = Transact((Check(key),), _increment(key, amount).steps)
    return Action((step,), lambda found: next(iter(as_outcome(found[0]).results), None), loud=True)


def _refuse_extend_lock_in_multi(*words: bytes) -> Action:
    """Refuse the script that extends a lock inside MULTI. It needs two calls, so outside MULTI
    `MultiCallCommandHandlers.extend` runs it instead."""
    raise Unsupported("ERR this script is not possible between MULTI and EXEC")


EXTEND_LOCK_SCRIPT = CommandSpec(_refuse_extend_lock_in_multi, 3, 4, Role.WRITE)
_RELEASE_LOCK_SCRIPT, _RENEW_LOCK_SCRIPT = (
    CommandSpec(_release_lock, 2, 2, Role.WRITE),
    CommandSpec(_renew_lock, 3, 3, Role.WRITE),
)
KNOWN_SCRIPTS_BY_SHA1 = {
    b"c3f8721cbb97f72bc19e972846bd7aaf91901658": _RELEASE_LOCK_SCRIPT,  # redis-py
    b"a4e8783852e6b949f9ef3a97212805108459a890": EXTEND_LOCK_SCRIPT,  # its versions 3 to 7
    b"f335028e570b0f7f958d558097d9857b8dd9b09b": EXTEND_LOCK_SCRIPT,  # from version 8 on
    b"1cac51482acf5858da00f6d685d68f886cd6b6b2": _RENEW_LOCK_SCRIPT,
    b"86adac77e1e4eac7090cbbe12386ad98a2b4124c": _RENEW_LOCK_SCRIPT,
    b"ea535b5ce831428455ea063dc10eadacff025884": _RELEASE_LOCK_SCRIPT,  # coredis
    b"e1439414a5c955ffdfc945cec183032fc9948d27": EXTEND_LOCK_SCRIPT,  # its versions 4 and 5
    b"e03e083d81632b90688e6621ceb7b922dea67c5d": EXTEND_LOCK_SCRIPT,
    b"ae3671744a5dbb24ea37ef607b8b10ac7856d43e": _RELEASE_LOCK_SCRIPT,  # aiocache
    b"782e993d12091daacc7a3164ddf5c4624fe56042": CommandSpec(_compare_and_set, 3, 5, Role.WRITE),
    b"f4a7da3e5d8ea3b46642af08427151cae0190400": CommandSpec(_increment_if_present, 2, 2, Role.WRITE),  # django-redis
    b"4d15273b16b10c15e1d9202cbe93c959ab7d250b": CommandSpec(_increment, 2, 2, Role.WRITE),
    b"f5f7bd3a3aa4a63c507c1155c5ea1219b350d992": CommandSpec(_lock_ttl, 2, 2, Role.WRITE),  # pottery
    b"ba015a80261b616e7a62d35df0b8e3edbe6c9414": _RENEW_LOCK_SCRIPT,
    b"a4aada0b36710970eedaaaeec4a6b7d8c78c4f80": _RELEASE_LOCK_SCRIPT,
}
"""The spec of each known script, by its SHA-1. Its handler takes one key and the script's arguments."""


def known_script_sha(text: bytes) -> bytes:
    """Return the SHA-1 of a script. Raises `RedisError` if it is none of `KNOWN_SCRIPTS_BY_SHA1`."""
    digest = sha1(text).hexdigest().encode()
    if digest not in KNOWN_SCRIPTS_BY_SHA1:
        raise RedisError(
            "ERR this server runs no scripts, except those of the libraries that docs/guide/redis.md names"
        )
    return digest
