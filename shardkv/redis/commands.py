"""Redis' commands on keys, as our own transactions and calls.

Most commands become an `Action`: steps of a transaction, and a function that makes the reply from their results. So
several of them can be done at once: MULTI collects actions, and the server (`shardkv.redis.server`) joins those that
a client sends without waiting for the replies. The other commands make several calls. They are in `KeyCalls`.

A reply is a Python value: bytes, an integer, None, a list or a dict. A str is a status such as OK.
"""

from __future__ import annotations

import re
from collections import OrderedDict, defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from hashlib import sha1
from itertools import groupby
from random import SystemRandom
from typing import Any, NamedTuple

import trio

from shardkv.arguments import key_bytes
from shardkv.client.api import Client
from shardkv.client.in_flight import call_each
from shardkv.client.session import get_result, read_result
from shardkv.config import shard_of
from shardkv.errors import KvError, Maybe, NoKey, NotANumber, Refused, SeveralShards, Unavailable
from shardkv.machine.shards import State
from shardkv.protocol import (
    KEEP_TTL,
    MAX_STEPS,
    MAX_TTL_MS,
    AddStep,
    AppendStep,
    Check,
    DeleteStep,
    ExpireStep,
    GetStep,
    Method,
    Put,
    SetStep,
    Step,
    Transact,
)
from shardkv.raftlog.net.access import Role
from shardkv.replies import KeyRead, Row, StepResult, TxnOutcome, as_number, as_outcome, as_read, reads_of, statuses_of
from shardkv.store.records import prefix_stop

# --- errors ----------------------------------------------------------------------------------------------------------


class RedisError(Exception):
    """An error reply. Its first word is a code that clients know."""


SYNTAX = "ERR syntax error"
TOO_MANY_STEPS = f"ERR a transaction has at most {MAX_STEPS} checks and steps"
NOT_AN_INTEGER = "ERR value is not an integer or out of range"


def error_of(error: KvError) -> RedisError:
    """The reply for an error of our client."""
    match error:
        case Maybe():
            return RedisError(f"MAYBE the write may have taken effect, or may still do so: {error}")
        case Unavailable():
            return RedisError(f"CLUSTERDOWN nothing was done: {error}")
        case NotANumber():
            return RedisError(NOT_AN_INTEGER)
        case SeveralShards():
            return RedisError("CROSSSLOT Keys in request don't hash to the same slot")
    return RedisError(f"ERR {error}")


# --- the table -------------------------------------------------------------------------------------------------------


class Entry(NamedTuple):
    """A command: what does it, how many arguments it takes, and the role that it needs."""

    do: Callable[..., Any]
    least: int
    most: int
    role: Role

    def check(self, name: bytes, words: Sequence[bytes]) -> None:
        """Raises `RedisError` if the number of arguments is wrong."""
        if not self.least <= len(words) <= self.most:
            raise wrong_number(name)


ANY = 1 << 20
"""As the greatest number of arguments: only the length of the command is limited."""


Results = Sequence[StepResult]
"""The results of some steps, in order."""


class Action(NamedTuple):
    """What a command does. `answer` makes the reply from the results of the steps. If `read` is GET or TTL, all steps are
    `GetStep`s, and need only what this call returns. `needs_ttl`: the reply says when a key expires."""

    steps: tuple[Step, ...]
    answer: Callable[[Results], Any]
    read: Method | None = None
    needs_ttl: bool = False


def key_commands(wall_ms: Callable[[], int]) -> dict[bytes, Entry]:
    """The commands that become an `Action`. `wall_ms` is the time of day: some say when a key expires, not how soon."""
    read, write = Role.READ, Role.WRITE
    put = partial(_set, wall_ms)
    return {
        b"GET": Entry(_get, 1, 1, read),
        b"MGET": Entry(_mget, 1, ANY, read),
        b"GETRANGE": Entry(_getrange, 3, 3, read),
        b"SUBSTR": Entry(_getrange, 3, 3, read),
        b"STRLEN": Entry(_strlen, 1, 1, read),
        b"EXISTS": Entry(_exists, 1, ANY, read),
        b"TOUCH": Entry(_exists, 1, ANY, read),
        b"TYPE": Entry(lambda key: _about(key, lambda found: "none" if found is None else "string"), 1, 1, read),
        b"TTL": Entry(lambda key: _left(key, lambda ms: (ms + 500) // 1000), 1, 1, read),
        b"PTTL": Entry(lambda key: _left(key, lambda ms: ms), 1, 1, read),
        b"EXPIRETIME": Entry(lambda key: _left(key, lambda ms: (ms + wall_ms() + 500) // 1000), 1, 1, read),
        b"PEXPIRETIME": Entry(lambda key: _left(key, lambda ms: ms + wall_ms()), 1, 1, read),
        b"SET": Entry(put, 2, ANY, write),
        b"SETNX": Entry(lambda key, value: _if_missing([(key, value)]), 2, 2, write),
        b"SETEX": Entry(lambda key, ttl, value: put(key, value, b"EX", ttl), 3, 3, write),
        b"PSETEX": Entry(lambda key, ttl, value: put(key, value, b"PX", ttl), 3, 3, write),
        b"MSET": Entry(lambda *words: Action((Transact((), _sets(_pairs(b"MSET", words))),), _ok), 2, ANY, write),
        b"MSETNX": Entry(lambda *words: _if_missing(_pairs(b"MSETNX", words)), 2, ANY, write),
        b"GETSET": Entry(lambda key, value: Action((GetStep(key), SetStep(key, value)), _value), 2, 2, write),
        b"GETDEL": Entry(lambda key: Action((GetStep(key), DeleteStep(key)), _value), 1, 1, write),
        b"GETEX": Entry(partial(_getex, wall_ms), 1, 3, write),
        b"APPEND": Entry(lambda key, value: Action((AppendStep(key, value),), _first), 2, 2, write),
        b"INCR": Entry(lambda key: Action((AddStep(key, 1),), _first), 1, 1, write),
        b"DECR": Entry(lambda key: Action((AddStep(key, -1),), _first), 1, 1, write),
        b"INCRBY": Entry(lambda key, amount: Action((AddStep(key, integer(amount)),), _first), 2, 2, write),
        b"DECRBY": Entry(_decrby, 2, 2, write),
        b"DEL": Entry(_delete, 1, ANY, write),
        b"UNLINK": Entry(_delete, 1, ANY, write),
        b"DELEX": Entry(_delex, 1, 3, write),
        b"EXPIRE": Entry(lambda key, ttl: _expire(key, 1000 * integer(ttl)), 2, 2, write),
        b"PEXPIRE": Entry(lambda key, ttl: _expire(key, integer(ttl)), 2, 2, write),
        b"EXPIREAT": Entry(lambda key, at: _expire(key, 1000 * integer(at) - wall_ms()), 2, 2, write),
        b"PEXPIREAT": Entry(lambda key, at: _expire(key, integer(at) - wall_ms()), 2, 2, write),
        b"PERSIST": Entry(_persist, 1, 1, write),
    }


# --- arguments and replies -------------------------------------------------------------------------------------------


def integer(text: bytes) -> int:
    """An argument that is a number of 64 bits. Raises `RedisError`."""
    if re.fullmatch(rb"-?[0-9]{1,19}", text) and -(1 << 63) <= (number := int(text)) < 1 << 63:
        return number
    raise RedisError(NOT_AN_INTEGER)


def wrong_number(name: bytes) -> RedisError:
    """The reply to a command with too many or too few arguments."""
    return RedisError(f"ERR wrong number of arguments for '{name.decode('latin-1').lower()}' command")


def _pairs(name: bytes, words: Sequence[bytes]) -> list[tuple[bytes, bytes]]:
    if len(words) % 2:
        raise wrong_number(name)
    if len(words) > 2 * MAX_STEPS:
        raise RedisError(TOO_MANY_STEPS)
    return list(zip(words[::2], words[1::2], strict=True))


def _value(found: Results) -> bytes | None:
    """The value that the first step has read."""
    row = as_read(found[0])
    return None if row is None else row.value


def _first(found: Results) -> int:
    return as_number(found[0])


def _held(found: Results) -> int:
    """Whether the checks of the first step held, as a number."""
    return int(as_outcome(found[0]).held)


def _ok(_: Results) -> str:
    return "OK"


# --- commands that read ----------------------------------------------------------------------------------------------


def _get(key: bytes) -> Action:
    return Action((GetStep(key),), _value, Method.GET)


def _mget(*keys: bytes) -> Action:
    return Action(tuple(map(GetStep, keys)), lambda found: [_value([row]) for row in found], Method.GET)


def _strlen(key: bytes) -> Action:
    return Action((GetStep(key),), lambda found: len(_value(found) or b""), Method.GET)


def _getrange(key: bytes, first: bytes, last: bytes) -> Action:
    begin, end = integer(first), integer(last)

    def part(found: Results) -> bytes:
        value = _value(found) or b""
        if end < begin < 0:
            return b""
        low, high = (max(at + len(value) if at < 0 else at, 0) for at in (begin, end))
        return value[low : high + 1]

    return Action((GetStep(key),), part, Method.GET)


def _exists(*keys: bytes) -> Action:
    return Action(tuple(map(GetStep, keys)), lambda found: sum(row is not None for row in found), Method.TTL)


def _about(key: bytes, answer: Callable[[KeyRead | None], Any]) -> Action:
    return Action((GetStep(key),), lambda found: answer(as_read(found[0])), Method.TTL)


def _left(key: bytes, shown: Callable[[int], int]) -> Action:
    """How long a key lives: -1 if it does not expire, -2 if it is missing."""
    action = _about(key, lambda row: -2 if row is None else -1 if row.ttl_ms is None else shown(max(row.ttl_ms, 0)))
    return action._replace(needs_ttl=True)


# --- commands that write ---------------------------------------------------------------------------------------------


class _Condition(NamedTuple):
    """When to write: if the check holds, or if it does not."""

    check: Check
    holds: bool = True

    def then(self, step: Step) -> Transact:
        """The step under this condition."""
        return Transact((self.check,), (step,)) if self.holds else Transact((self.check,), (), (step,))


_CONDITIONS: dict[bytes, Callable[[bytes, bytes], _Condition]] = {
    b"NX": lambda key, _: _Condition(Check(key, version=0)),
    b"XX": lambda key, _: _Condition(Check(key)),
    b"IFEQ": lambda key, value: _Condition(Check(key, value=value)),
    b"IFNE": lambda key, value: _Condition(Check(key, value=value), holds=False),
}
_COMPARISONS = (b"IFEQ", b"IFNE")
_TIMES = (b"EX", b"PX", b"EXAT", b"PXAT")


def _ttl_ms(wall_ms: Callable[[], int], name: str, unit: bytes, text: bytes) -> int:
    amount = integer(text)
    ttl_ms = 1000 * amount if unit[:2] == b"EX" else amount
    if unit[2:] == b"AT":
        ttl_ms -= wall_ms()
    if amount <= 0 or ttl_ms > MAX_TTL_MS:
        raise RedisError(f"ERR invalid expire time in '{name}' command")
    return max(ttl_ms, 0)


def _set(wall_ms: Callable[[], int], key: bytes, value: bytes, *options: bytes) -> Action:
    if not options:
        return Action((SetStep(key, value),), _ok)
    condition: _Condition | None = None
    ttl_ms: int | None = None
    seen: set[str] = set()
    words = iter(options)
    for word in map(bytes.upper, words):
        kind = "GET" if word == b"GET" else "condition" if word in _CONDITIONS else "time"
        argument = next(words, None) if word in _TIMES or word in _COMPARISONS else b""
        if kind in seen or argument is None:
            raise RedisError(SYNTAX)
        seen.add(kind)
        if word in _CONDITIONS:
            condition = _CONDITIONS[word](key, argument)
        elif word in _TIMES:
            ttl_ms = _ttl_ms(wall_ms, "set", word, argument)
        elif word == b"KEEPTTL":
            ttl_ms = KEEP_TTL
        elif word != b"GET":
            raise RedisError(SYNTAX)
    step: Step = SetStep(key, value, ttl_ms)
    if condition is not None:
        step = condition.then(step)
    if "GET" in seen:
        return Action((GetStep(key), step), _value)
    if condition is None:
        return Action((step,), _ok)
    return Action((step,), lambda found: "OK" if as_outcome(found[0]).results else None)


def _getex(wall_ms: Callable[[], int], key: bytes, *options: bytes) -> Action:
    ttl_ms = None
    if not options:
        return _get(key)
    if len(options) == 2 and options[0].upper() in _TIMES:
        ttl_ms = _ttl_ms(wall_ms, "getex", options[0].upper(), options[1])
    elif len(options) != 1 or options[0].upper() != b"PERSIST":
        raise RedisError(SYNTAX)
    return Action((GetStep(key), ExpireStep(key, ttl_ms)), _value)


def _sets(pairs: Sequence[tuple[bytes, bytes]]) -> tuple[Step, ...]:
    return tuple(SetStep(key, value) for key, value in pairs)


def _if_missing(pairs: Sequence[tuple[bytes, bytes]]) -> Action:
    """Set all keys, if none of them exists."""
    checks = tuple(Check(key, version=0) for key, _ in pairs)
    return Action((Transact(checks, _sets(pairs)),), _held)


def _decrby(key: bytes, amount: bytes) -> Action:
    if (number := integer(amount)) == -(1 << 63):
        raise RedisError("ERR decrement would overflow")
    return Action((AddStep(key, -number),), _first)


def _delete(*keys: bytes) -> Action:
    return Action(tuple(map(DeleteStep, keys)), lambda found: sum(as_number(version) > 0 for version in found))


def _delex(key: bytes, *options: bytes) -> Action:
    if not options:
        return _delete(key)
    if len(options) != 2 or options[0].upper() not in _COMPARISONS:
        raise RedisError(SYNTAX)
    step = _CONDITIONS[options[0].upper()](key, options[1]).then(DeleteStep(key))
    return Action((step,), lambda found: int(any(as_outcome(found[0]).results)))


def _expire(key: bytes, ttl_ms: int) -> Action:
    if ttl_ms > MAX_TTL_MS:
        raise RedisError("ERR invalid expire time in 'expire' command")
    return Action((ExpireStep(key, ttl_ms),), _first) if ttl_ms > 0 else _delete(key)


def _persist(key: bytes) -> Action:
    """The reply is whether the key was to expire."""
    steps = (GetStep(key), ExpireStep(key, None))
    return Action(steps, lambda found: int((row := as_read(found[0])) is not None and row.ttl_ms is not None))


# --- the scripts of known locks --------------------------------------------------------------------------------------


def _release(key: bytes, token: bytes) -> Action:
    """Give a lock back, if it is still the caller's."""
    return Action((Transact((Check(key, value=token),), (DeleteStep(key),)),), _held)


def _renew(key: bytes, token: bytes, ttl: bytes) -> Action:
    """Begin the time of a lock again, if it is still the caller's."""
    steps = (ExpireStep(key, ttl_ms),) if (ttl_ms := integer(ttl)) > 0 else ()
    return Action((Transact((Check(key, value=token),), steps),), _held)


def _replace(key: bytes, value: bytes, old: bytes, *ttl: bytes) -> Action:
    """Store a value if the key has the old one."""
    action = _set(int, key, value, b"IFEQ", old, *ttl)
    return action._replace(answer=lambda found: action.answer(found) or 0)


def _extend(*words: bytes) -> Action:
    """Add to the time of a lock. This takes two calls: see `KeyCalls.extend`."""
    raise RedisError("ERR this script is not possible between MULTI and EXEC")


EXTEND = Entry(_extend, 3, 4, Role.WRITE)
_RELEASE, _RENEW = Entry(_release, 2, 2, Role.WRITE), Entry(_renew, 3, 3, Role.WRITE)
SCRIPTS = {
    b"c3f8721cbb97f72bc19e972846bd7aaf91901658": _RELEASE,  # redis-py
    b"a4e8783852e6b949f9ef3a97212805108459a890": EXTEND,  # its versions 3 to 7
    b"f335028e570b0f7f958d558097d9857b8dd9b09b": EXTEND,  # from version 8 on
    b"1cac51482acf5858da00f6d685d68f886cd6b6b2": _RENEW,
    b"86adac77e1e4eac7090cbbe12386ad98a2b4124c": _RENEW,
    b"ea535b5ce831428455ea063dc10eadacff025884": _RELEASE,  # coredis
    b"e1439414a5c955ffdfc945cec183032fc9948d27": EXTEND,  # its versions 4 and 5
    b"e03e083d81632b90688e6621ceb7b922dea67c5d": EXTEND,
    b"ae3671744a5dbb24ea37ef607b8b10ac7856d43e": _RELEASE,  # aiocache
    b"782e993d12091daacc7a3164ddf5c4624fe56042": Entry(_replace, 3, 5, Role.WRITE),
}
"""By the SHA-1 of each script, what it does with a key and its arguments."""


def script_of(text: bytes) -> bytes:
    """The SHA-1 of a script. Raises `RedisError` if it is none of `SCRIPTS`."""
    digest = sha1(text).hexdigest().encode()
    if digest not in SCRIPTS:
        raise RedisError("ERR this server runs no scripts, except those of the locks of redis-py, coredis and aiocache")
    return digest


# --- to do actions ---------------------------------------------------------------------------------------------------

REPLY_BYTES = 8 << 20
"""The most bytes of values in the replies that are made together."""
WORD_BYTES = 128
"""What each argument, or key of a reply, counts in addition to its bytes. It takes about so much memory."""
KEYS_TOGETHER = 64
"""How many keys to read at a time."""
STEPS_TOGETHER = 128
"""The most steps in one transaction, unless they must be one."""


def size_of(words: Sequence[bytes]) -> int:
    """About how much memory some words take, in bytes."""
    return sum(map(len, words)) + WORD_BYTES * len(words)


def joined(steps: Sequence[Step]) -> Put | Transact:
    """One command for some steps."""
    if len(steps) == 1:
        step = steps[0]
        if isinstance(step, Transact):
            return step
        if isinstance(step, SetStep) and step.ttl_ms is None:
            return Put(step.key, step.value)
    return Transact((), tuple(steps))


def split(steps: Sequence[Step], result: int | TxnOutcome) -> Results:
    """The results of some steps, from that of their `joined` command."""
    if isinstance(result, int) or (len(steps) == 1 and isinstance(steps[0], Transact)):
        return [result]
    return result.results


def answers(actions: Sequence[Action], results: Results) -> list[Any]:
    """The replies, from the results of all steps in order."""
    left = iter(results)
    return [action.answer([next(left) for _ in action.steps]) for action in actions]


class ReplyTooLarge(RedisError):
    """The values of some reads have more than `REPLY_BYTES`."""


async def _get_some(client: Client, keys: Sequence[bytes]) -> list[KeyRead | None]:
    """The results of `GetStep`s for the first keys, at least one. They are read at one moment, in one group, and have at
    most 1 MiB. (`Client.get_many` has no such limit.) Raises `KvError`."""
    if len(keys) > 1:
        reply = await client._read(Method.GET_MANY, [list(keys)], keys[0])
        if rows := read_result(reply, reads_of):
            return rows
    reply = await client._read(Method.GET, [keys[0]], keys[0])  # unlike GET_MANY, this follows a shard that has moved
    row = get_result(reply)
    return [None if row is None else KeyRead(*row)]


class Job:
    """Some actions that a client does at once. In each shard their steps are a transaction, in the order of the actions. Only
    steps that are transactions themselves are all or nothing across several keys. When `gone` returns true, nobody wants the
    replies, and nothing more is read."""

    def __init__(self, client: Client, actions: Sequence[Action], gone: Callable[[], bool] = lambda: False) -> None:
        self._client = client
        self._actions = actions
        self._gone = gone
        self._steps = [(number, step) for number, action in enumerate(actions) for step in action.steps]
        self._results: list[StepResult] = [None] * len(self._steps)
        self._errors: dict[int, KvError] = {}
        """By the numbers of the actions."""
        self._size = 0
        """How many bytes of values it keeps."""

    async def replies(self) -> list[Any]:
        """Do them, and return their replies. Raises `ReplyTooLarge`."""
        match self._actions[0].read:
            case Method.GET:
                await self._get_all()
            case Method.TTL:
                for part in self._parts():
                    await call_each(part, self._find_ttl)
            case _:
                await self._write_all()
        left = iter(self._results)
        replies = []
        for number, action in enumerate(self._actions):
            results = [next(left) for _ in action.steps]
            failed = self._errors.get(number)
            if (
                isinstance(failed, Unavailable | Refused)
                and action.read is None
                and any(row is not None for row in results)
            ):
                failed = Maybe(f"a part was done: {failed}")
            replies.append(action.answer(results) if failed is None else error_of(failed))
        return replies

    def _parts(self) -> Iterator[list[int]]:
        """The numbers of the steps to read, some at a time. What has failed is left out."""
        for at in range(0, len(self._steps), KEYS_TOGETHER):
            if self._gone():
                return
            part = range(at, min(at + KEYS_TOGETHER, len(self._steps)))
            yield [number for number in part if self._steps[number][0] not in self._errors]

    def _fail(self, owners: Iterable[int], error: KvError) -> None:
        """These actions have failed. If the outcome of one was unknown already, it stays so."""
        for owner in owners:
            if not isinstance(self._errors.get(owner), Maybe):
                self._errors[owner] = error.with_traceback(None)  # which has this job: a cycle

    async def _get_all(self) -> None:
        for part in self._parts():
            groups: defaultdict[int, list[int]] = defaultdict(list)
            for number in part:
                owner, step = self._steps[number]
                try:
                    groups[self._client._router.owner(key_bytes(step.key))].append(number)
                except Refused as refused:
                    self._fail([owner], refused)
            await call_each(map(tuple, groups.values()), self._get_in_group)
            if self._size > REPLY_BYTES:
                raise ReplyTooLarge(f"ERR the values have more than {REPLY_BYTES >> 20} MiB: read fewer keys at a time")

    async def _get_in_group(self, numbers: Sequence[int]) -> None:
        while numbers and self._size <= REPLY_BYTES:
            try:
                rows = await _get_some(self._client, [self._steps[number][1].key for number in numbers])
            except KvError as error:
                self._fail([self._steps[number][0] for number in numbers], error)
                return
            for number, row in zip(numbers, rows, strict=False):
                self._results[number] = row
                self._size += len(row.value) if row else 0
            numbers = numbers[len(rows) :]

    async def _find_ttl(self, number: int) -> None:
        owner, step = self._steps[number]
        try:
            left_s = await self._client.ttl(step.key)
            self._results[number] = KeyRead(b"", 0, None if left_s is None else round(1000 * left_s))
        except NoKey:
            pass
        except KvError as error:
            self._fail([owner], error)

    async def _write_all(self) -> None:
        """All shards at once."""
        try:
            shards = await self._client._shards()
        except KvError as error:
            self._fail(range(len(self._actions)), error)
            return
        numbers: defaultdict[int, list[int]] = defaultdict(list)
        for number, (_, step) in enumerate(self._steps):
            numbers[shard_of(step.key, shards)].append(number)
        await call_each(numbers, lambda shard: self._write(numbers[shard]))

    async def _write(self, numbers: Sequence[int]) -> None:
        """Do the steps in one shard. Only DEL may need several transactions."""
        part: list[int] = []
        for _, group in groupby(numbers, lambda number: self._steps[number][0]):
            steps = list(group)
            for at in range(0, len(steps), STEPS_TOGETHER):
                piece = steps[at : at + STEPS_TOGETHER]
                if len(part) + len(piece) > STEPS_TOGETHER:
                    await self._transact(part)
                    part = []
                part += piece
        await self._transact(part)

    async def _transact(self, numbers: Sequence[int]) -> None:
        owners = dict.fromkeys(self._steps[number][0] for number in numbers)
        steps, client = [self._steps[number][1] for number in numbers], self._client
        command = joined(steps)
        try:
            done = await client._write(command) if isinstance(command, Put) else await client._transact(command)
        except (NotANumber, SeveralShards, Refused) as error:  # one of them is impossible, so none was done
            half = len(numbers) // 2
            if len(owners) > 1:
                parts = [[number for number in numbers if self._steps[number][0] == owner] for owner in owners]
            elif half and all(isinstance(self._steps[number][1], DeleteStep) for number in numbers):
                parts = [list(numbers[:half]), list(numbers[half:])]  # the values may be too large for one transaction
            else:
                self._fail(owners, error)
                return
            for part in parts:
                await self._transact(part)
        except KvError as error:
            self._fail(owners, error)
        else:
            for number, result in zip(numbers, split(steps, done), strict=True):
                self._results[number] = result


# --- commands that make several calls --------------------------------------------------------------------------------

CURSORS = 4096
"""How many places of unfinished SCANs a peer remembers."""
SCAN_ROWS = 1000
"""The most keys that one SCAN looks at."""
PARTS = 32
"""How many transactions of FLUSHDB run at the same time."""
REFRESH_S = 1.0
"""How long DBSIZE waits for the newest configuration, if no group is known for some shard."""


class KeyCalls:
    """Commands that need several calls of a client, and are not atomic. The functions in `table` get the client first."""

    def __init__(self) -> None:
        self._cursors: OrderedDict[int, tuple[int, bytes, int]] = OrderedDict()
        """Where each SCAN continues: in which shard, and from which key on. And the cursor before."""
        self._random = SystemRandom()
        self.table: dict[bytes, Entry] = {
            b"KEYS": Entry(self.keys, 1, 1, Role.READ),
            b"SCAN": Entry(self.scan, 1, 7, Role.READ),
            b"DBSIZE": Entry(self.dbsize, 0, 0, Role.READ),
            b"FLUSHDB": Entry(self.flush, 0, 1, Role.WRITE),
            b"FLUSHALL": Entry(self.flush, 0, 1, Role.WRITE),
        }

    async def keys(self, client: Client, pattern: bytes) -> list[bytes]:
        """KEYS: all keys that match, in order."""
        prefix, matches = glob(pattern)
        found: list[bytes] = []
        size = 0
        stop = prefix_stop(key_bytes(prefix))
        for shard in range(await client._shards()):  # `client.scan` would keep a page of each shard
            start: bytes | None = prefix
            while start is not None:
                rows, start = await client._page(shard, start, stop, SCAN_ROWS)
                keys = await _matching(rows, matches, len(pattern))
                found += keys
                size += size_of(keys)
                if size > REPLY_BYTES:
                    raise RedisError("ERR too many keys for one reply: use SCAN")
        return sorted(found)

    async def scan(self, client: Client, cursor: bytes, *options: bytes) -> list[Any]:
        """SCAN: where to continue, and some keys."""
        given = dict(zip(map(bytes.upper, options[::2]), options[1::2], strict=False))
        left = min(integer(given.get(b"COUNT", b"10")), SCAN_ROWS)
        if len(options) % 2 or left < 1 or not given.keys() <= {b"MATCH", b"COUNT", b"TYPE"}:
            raise RedisError(SYNTAX)
        pattern = given.get(b"MATCH", b"*")
        prefix, matches = glob(pattern)
        shard, start = self._place(integer(cursor), prefix)
        if given.get(b"TYPE", b"string").lower() != b"string":
            return [b"0", []]
        shards, stop = await client._shards(), prefix_stop(prefix)
        found: list[bytes] = []
        while left > 0 and shard < shards:
            rows, after = await client._page(shard, start, stop, left)
            found += await _matching(rows, matches, len(pattern))
            left -= len(rows)
            shard, start = (shard + 1, prefix) if after is None else (shard, after)
        return [b"%d" % (self._cursor(shard, start, integer(cursor)) if shard < shards else 0), found]

    def _place(self, cursor: int, prefix: bytes) -> tuple[int, bytes]:
        if not cursor:
            return 0, prefix
        if cursor not in self._cursors:
            raise RedisError("ERR invalid cursor: this peer does not know it, or has forgotten it. Begin again with 0")
        shard, start, before = self._cursors[cursor]
        self._cursors.pop(before, None)  # a client repeats only its last call
        return shard, start

    def _cursor(self, shard: int, start: bytes, before: int) -> int:
        """A new number for a place. Each SCAN has its own numbers, so it cannot make another one's invalid."""
        number = self._random.getrandbits(63) | 1
        self._cursors[number] = shard, start, before
        if len(self._cursors) > CURSORS:
            self._cursors.popitem(last=False)
        return number

    async def dbsize(self, client: Client) -> int:
        """DBSIZE: the number of keys. While shards move, it may leave some out."""
        shards, router = range(await client._shards()), client._router
        if not all(map(router.owner, shards)):
            with trio.move_on_after(REFRESH_S):
                await router.refresh()
        keys: dict[int, int] = {}
        for shard in shards:
            if shard not in keys and router.owner(shard):
                await client._page(shard, b"", b"", 1)  # finds the group, and its leader, which knows the newest state
                statuses = read_result(await client._read(Method.STATUS, [], shard), statuses_of)
                keys.update((one.shard, one.rows) for one in statuses if one.state == State.SERVING.name.lower())
        return sum(keys.values())

    async def flush(self, client: Client, how: bytes = b"SYNC") -> str:
        """FLUSHDB: delete the keys that exist now."""
        if how.upper() not in (b"SYNC", b"ASYNC"):
            raise RedisError(SYNTAX)
        try:
            await self._flush(client)
        except (Unavailable, Refused) as error:
            raise Maybe(f"some keys may be deleted: {error}") from error
        return "OK"

    async def _flush(self, client: Client) -> None:
        async def delete(keys: tuple[bytes, ...]) -> None:
            try:
                await client._transact(Transact((), tuple(map(DeleteStep, keys))))
            except Refused:
                if not (half := len(keys) // 2):
                    raise
                await delete(keys[:half])  # the request may be too long for the server
                await delete(keys[half:])

        for shard in range(await client._shards()):
            start: bytes | None = b""
            while start is not None:
                parts: list[tuple[bytes, ...]] = []
                while start is not None and len(parts) < PARTS:
                    rows, start = await client._page(shard, start, None, MAX_STEPS)
                    if rows:
                        parts.append(tuple(row.key for row in rows))
                for failed in (await call_each(parts, delete)).values():
                    if failed is not None:
                        raise failed

    async def extend(self, client: Client, key: bytes, token: bytes, ttl: bytes, replace: bytes = b"0") -> int:
        """The script that adds to the time of a lock, if it is still the caller's and has one."""
        row = as_read((await client._transact(Transact((), (GetStep(key),)))).results[0])
        if row is None or row.value != token or row.ttl_ms is None:
            return 0
        ttl_ms = integer(ttl) + (0 if replace == b"1" else row.ttl_ms)
        if ttl_ms <= 0:
            return 1
        step = ExpireStep(key, min(ttl_ms, MAX_TTL_MS))
        done = await client._transact(Transact((Check(key, version=row.version),), (step,)))
        return int(done.held)


async def watched(client: Client, keys: Sequence[bytes]) -> dict[bytes, int]:
    """WATCH: the versions of keys, 0 for those that are missing."""
    versions: dict[bytes, int] = {}
    left = sorted(map(key_bytes, keys), key=client._router.owner)
    while left:
        found = [row.version if row else 0 for row in await _get_some(client, left[:KEYS_TOGETHER])]
        versions.update(zip(left, found, strict=False))
        del left[: len(found)]
    return versions


async def read_at_once(client: Client, keys: Sequence[bytes]) -> list[KeyRead | None]:
    """The results of `GetStep`s in one shard at one moment, without a write, and without the times until they expire."""
    shards = await client._shards()
    if len({shard_of(key_bytes(key), shards) for key in keys}) > 1:
        raise SeveralShards("the keys are in several shards")
    distinct = list(dict.fromkeys(keys))
    for _ in range(2):  # the first attempt may only find out where the shard is now
        found = dict(zip(distinct, await _get_some(client, distinct), strict=False))
        if len(found) == len(distinct) and sum(len(row.value) for key in keys if (row := found[key])) <= REPLY_BYTES:
            return [found[key] for key in keys]
    raise RedisError(
        "ERR the keys cannot be read at one moment: their values have more than 1 MiB, or their shard moves"
    )


# --- patterns --------------------------------------------------------------------------------------------------------

PATTERN_BYTES = 1024
"""The longest pattern. Much longer ones would stop the peer while they are read."""
MATCH_WORK = 200_000
"""Bytes of keys times bytes of the pattern, after which others have their turn. That takes at most about 1 ms."""
_SPECIAL = re.compile(rb"[*?\[\\]")
_TOKEN = re.compile(rb"\*+|\?|\[((?:\\.|[^\\\]])*)\]?|\\?(.)", re.DOTALL)


def glob(pattern: bytes) -> tuple[bytes, Callable[[bytes], Any]]:
    """What all keys that match a pattern begin with, and a function that says whether such a key matches. Patterns have `*`,
    `?`, `[abc]`, `[^abc]`, `[a-z]`, and a backslash before a character that stands for itself."""
    if len(pattern) > PATTERN_BYTES:
        raise RedisError(f"ERR a pattern has at most {PATTERN_BYTES} bytes")
    special = _SPECIAL.search(pattern)
    prefix = pattern if special is None else pattern[: special.start()]
    if pattern == prefix + b"*":
        return prefix, lambda key: True
    pieces = [b""]
    for token in _TOKEN.finditer(pattern):
        if token[0][:1] == b"*":
            pieces.append(b"")
        else:
            pieces[-1] += b"." if token[0] == b"?" else _one_of(token[1]) if token[2] is None else re.escape(token[2])
    first, *others = pieces
    if others:
        # After a star, the first place where a piece fits is as good as any later one. Without `?>` some patterns would
        # take for ever.
        first += b"".join(b"(?>.*?%b)" % piece for piece in others[:-1]) + b".*" + others[-1]
    return prefix, re.compile(first, re.DOTALL).fullmatch


async def _matching(rows: Sequence[Row], matches: Callable[[bytes], Any], pattern_bytes: int) -> list[bytes]:
    """The keys that match."""
    found = []
    work = 0
    for row in rows:
        if matches(row.key):
            found.append(row.key)
        work += len(row.key) * pattern_bytes
        if work >= MATCH_WORK:
            work = 0
            await trio.lowlevel.checkpoint()
    return found


def _one_of(inside: bytes) -> bytes:
    """The regular expression for what stands in brackets."""
    other = inside[:1] == b"^"
    ranges = b""
    for low, high in re.findall(rb"\\?(.)(?:-(.))?", inside[other:], re.DOTALL):
        first, last = sorted((low[0], (high or low)[0]))
        ranges += b"\\x%02x-\\x%02x" % (first, last)
    if not ranges:
        return b"." if other else b"(?!)"
    return b"[^%b]" % ranges if other else b"[%b]" % ranges
