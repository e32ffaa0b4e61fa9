"""Sends the same random commands to our port and to Debian's redis-server, and compares the replies.

A difference passes only if "What is different" in docs/guide/redis.md lists it. Each such place here quotes its entry.
"""

from __future__ import annotations

import shutil
import socket
import subprocess
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from random import Random
from typing import Any

import pytest

from shardkv.redis.protocol import encode
from shardkv.tools.cluster.processes import free_ports
from tests.shardkv.served import LIMIT_S
from tests.support.waiting import until


class Wire:
    """A client that keeps the type of each reply: (first byte, contents)."""

    def __init__(self, port: int) -> None:
        self._socket = socket.create_connection(("127.0.0.1", port), LIMIT_S)
        self._file = self._socket.makefile("rb")

    def close(self) -> None:
        self._file.close()
        self._socket.close()

    def ask(self, *commands: list[str]) -> list[Any]:
        self._socket.sendall(b"".join(encode([word.encode("latin-1") for word in words], 2) for words in commands))
        return [self._read() for _ in commands]

    def _read(self) -> tuple[str, Any]:
        line = self._file.readline().decode("latin-1")
        kind, rest = line[0], line[1:].strip()
        if kind in "+-_" or (kind in "$*" and rest == "-1"):
            return kind, rest
        if kind == ":":
            return kind, int(rest)
        if kind in "$=":
            return kind, self._file.read(int(rest) + 2)[:-2]
        return kind, [self._read() for _ in range(int(rest) * (2 if kind == "%" else 1))]


@contextmanager
def real_redis(folder: Path) -> Iterator[int]:
    """The port of a new redis-server."""
    if shutil.which("redis-server") is None:
        pytest.skip("not installed: redis-server")
    [port] = free_ports(1)
    log = folder / "redis.log"
    log.touch()
    command = ["redis-server", "--bind", "127.0.0.1", "--port", str(port), "--save", "", "--logfile", log]
    with subprocess.Popen(command, cwd=folder) as server:
        try:
            until(lambda: "Ready to accept" in log.read_text())
            yield port
        finally:
            server.terminate()


# --- commands
# ----------------------------------------------------------------------------------------------------------

KEYS = ["a", "b", "c", "", "a{x}", "b-]", "\0\r\n"]
MOST = (1 << 63) - 1
NO_NUMBERS = ["", "x", "1.5", "+1", "01", "-0", " 1", "1 ", "1e3", "-", str(MOST + 1), str(-MOST - 2), "9" * 30]
NUMBERS = ["0", "1", "-1", "2", "-3", "7", "100", "-100", str(MOST), str(-MOST), str(-MOST - 1)]
FAR_S = 5_000_000_000
"""Times of day that are still to come are after this one, and all other times of keys before it."""
SLACK_S = LIMIT_S
"""The two servers get a command at most so far apart. Times that differ do so by much more."""
TIMES = ["EX t", "PX T", "EXAT d", "PXAT D"]
SET = ["NX", "XX", "GET", "KEEPTTL", *TIMES]
EXPIRE = ["NX", "XX", "GT", "LT"]
FORMS: dict[str, tuple[str, list[str]]] = {
    **dict.fromkeys(("GET", "GETDEL", "STRLEN", "INCR", "DECR", "TYPE", "PERSIST"), ("k", [])),
    **dict.fromkeys(("TTL", "PTTL", "EXPIRETIME", "PEXPIRETIME"), ("k", [])),
    **dict.fromkeys(("SETNX", "GETSET", "APPEND"), ("k v", [])),
    **dict.fromkeys(("INCRBY", "DECRBY"), ("k n", [])),
    **dict.fromkeys(("GETRANGE", "SUBSTR"), ("k n n", [])),
    **dict.fromkeys(("MGET", "DEL", "UNLINK", "EXISTS", "TOUCH"), ("k", ["k"])),
    **dict.fromkeys(("MSET", "MSETNX"), ("k v", ["k v"])),
    "SET": ("k v", SET),
    "SETEX": ("k t v", []),
    "PSETEX": ("k T v", []),
    "GETEX": ("k", ["PERSIST", *TIMES]),
    "EXPIRE": ("k t", EXPIRE),
    "PEXPIRE": ("k T", EXPIRE),
    "EXPIREAT": ("k d", EXPIRE),
    "PEXPIREAT": ("k D", EXPIRE),
    "PING": ("", ["v"]),
    "ECHO": ("v", []),
    "SELECT": ("b", []),
    "UNWATCH": ("", []),
    "TIME": ("", []),
    "KEYS": ("p", []),
    "SCAN": ("c COUNT 1000", ["MATCH p", "TYPE string", "TYPE hash", "COUNT 0", "COUNT x"]),
    "DBSIZE": ("", []),
    "FLUSHDB": ("", ["SYNC", "ASYNC"]),
    "FLUSHALL": ("", ["SYNC", "ASYNC"]),
    "EXEC": ("", []),
    "DISCARD": ("", []),
}
"""The arguments of each command, and its options. A single letter stands for a kind of argument (`Commands.word`)."""
NOT_IN_MULTI = ("KEYS", "SCAN", "DBSIZE", "FLUSHDB", "FLUSHALL")  # "In MULTI ... are refused"
WEIGHTS = {"SET": 8, "GETEX": 2, "EXPIRE": 2, "PEXPIREAT": 3, "PEXPIRETIME": 2, "FLUSHDB": 0.2, "FLUSHALL": 0.1}


class Commands:
    """Random commands. No reply to them depends on the moment at which they are done, except by `SLACK_S`."""

    def __init__(self, rng: Random) -> None:
        self.rng = rng
        self._seconds = 1000 * rng.randrange(1, 1000)
        self._used: set[int] = set()

    def _soon_s(self) -> int:
        while self._seconds in self._used:
            self._seconds = 1000 * self.rng.randrange(1, 1_000_000)
        self._used.add(self._seconds)
        return self._seconds

    def word(self, kind: str) -> str:
        rng = self.rng
        if kind in ("t", "T", "d", "D"):
            unit = 1000 if kind.isupper() else 1
            if rng.random() < 0.2:
                over = ["1", "1000"] if kind in "dD" else []
                huge = [] if kind == "D" else [str(MOST)]  # Redis takes that time of day; see "Limits"
                return rng.choice(["0", "-1", "-100", str(-MOST - 1), *huge, *over, rng.choice(NO_NUMBERS)])
            if kind in "tT":
                return str(self._soon_s() * unit)
            return str((FAR_S + rng.randrange(3)) * unit + rng.choice((0, 0, 499, 500)) % unit)
        match kind:
            case "k":
                return rng.choice(KEYS[: rng.choice((2, len(KEYS)))])
            case "v":
                return rng.choice(rng.choice((NUMBERS, NUMBERS, NO_NUMBERS, ["some text", "\xff\0\r\n"])))
            case "n":
                return rng.choice(NUMBERS if rng.random() < 0.85 else NO_NUMBERS)
            case "b":
                return rng.choice(["0", "0", "0", "1", "1", "15", "16", "-1", "x", "01", str(1 << 40)])
            case "c":
                return rng.choice(["0", "0", "0", "0", "00", "", "x", "1.5", " 0"])
            case "p":
                return "".join(rng.choices("***??ab[[]]^-\\x", k=rng.randrange(7)))
        return rng.choice((kind, kind.lower()))

    def one(self, *, without: tuple[str, ...] = ()) -> list[str]:
        rng = self.rng
        names = [name for name in FORMS if name not in without]
        [name] = rng.choices(names, [WEIGHTS.get(name, 1) for name in names])
        form, options = FORMS[name]
        chosen = rng.choices(options, k=rng.choice((0, 1, 1, 2, 2, 3))) if options else []
        words = [self.word(kind) for kind in " ".join([name, form, *chosen]).split()]
        if rng.random() < 0.06:
            words = rng.choice((words[:-1] or words, [*words, "odd"]))
        return words


# --- replies
# -----------------------------------------------------------------------------------------------------------

IMPOSSIBLE = ("ERR value is not an integer or out of range", "ERR increment or decrement would overflow")
COUNTERS = ("INCR", "DECR", "INCRBY", "DECRBY")
EXPIRY_COMMANDS = ("EXPIRE", "PEXPIRE", "EXPIREAT", "PEXPIREAT", "PERSIST", "GETEX")
STATE = [[name, key] for name in ("GET", "PEXPIRETIME") for key in KEYS]
"""Commands of one kind stand together, because our port then needs only one request to its group for them."""


def same(words: list[str], ours: Any, theirs: Any) -> bool:
    name = words[0].upper()
    if ours == theirs:
        return True
    if ours[0] != theirs[0] or ours[0] == "-":
        return False
    if name in ("TTL", "PTTL", "EXPIRETIME", "PEXPIRETIME"):
        unit = 1000 if name[0] == "P" else 1
        exact = min(ours[1], theirs[1]) < 0 or ("TIME" in name and theirs[1] >= FAR_S * unit)
        return not exact and abs(ours[1] - theirs[1]) <= SLACK_S * unit
    if name == "TIME":
        return len(ours[1]) == 2 and abs(int(ours[1][0][1]) - int(theirs[1][0][1])) <= SLACK_S
    if name == "KEYS":
        return sorted(ours[1]) == sorted(theirs[1])
    return name == "SCAN" and ours[1][0] == theirs[1][0] and sorted(ours[1][1][1]) == sorted(theirs[1][1][1])


class Pair:
    """Our server and theirs. `seen` counts the commands, and the listed differences."""

    def __init__(self, ours: Wire, theirs: Wire, commands: Commands) -> None:
        self.ours, self.theirs, self.commands = ours, theirs, commands
        self.seen = Counter[str]()

    def both(self, *commands: list[str]) -> None:
        """Send them together, and compare the replies."""
        self.seen.update(words[0].upper() for words in commands)
        for words, ours, theirs in zip(commands, self.ours.ask(*commands), self.theirs.ask(*commands), strict=True):
            assert same(words, ours, theirs), f"{words}: we say {ours}, Redis {theirs}; in {commands}"

    def plain(self, count: int) -> None:
        commands = []
        for _ in range(count):
            words = self.commands.one()
            if words[0].upper() == "DBSIZE":  # Redis counts expired keys until somebody asks for them
                commands.append(["EXISTS", *KEYS, *NUMBERS, *NO_NUMBERS, "odd"])
            commands.append(words)
        self.both(*commands)

    def multi(self) -> None:
        rng, between = self.commands.rng, [""]
        self.both(["UNWATCH"])
        if rng.random() < 0.4:
            between = self.commands.one(without=("UNWATCH",))
            self.both(["EXISTS", *KEYS], ["WATCH", *rng.sample(KEYS[:3], 2)], between)
        queued = [self.commands.one(without=(*NOT_IN_MULTI, "EXEC", "DISCARD")) for _ in range(rng.randrange(7))]
        self.both(["MULTI"], *queued, *[["MULTI"]] * (rng.random() < 0.1))
        if rng.random() < 0.1:
            self.both(rng.choice((["DISCARD"], ["EXEC", "odd"])))
            return
        self.seen["EXEC"] += 1
        [ours], [theirs] = self.ours.ask(["EXEC"]), self.theirs.ask(["EXEC"])
        done = theirs[1] if type(theirs[1]) is list else None
        if done is not None and type(ours[1]) is list:
            for words, one, other in zip(queued, ours[1], done, strict=True):
                assert same(words, one, other), f"{words}: we say {one}, Redis {other}; in MULTI {queued}"
        elif ours != theirs:
            listed = self._listed(between, queued, ours, theirs)
            assert listed, f"EXEC of {queued} after {between}: we say {ours}, Redis {theirs}"
            self.seen[listed] += 1
            self.both(["FLUSHALL"], ["SELECT", "0"])

    @staticmethod
    def _listed(between: list[str], queued: list[list[str]], ours: Any, theirs: Any) -> str:
        name, *words = map(str.upper, between)
        conditional = name == "PERSIST" or (name in EXPIRY_COMMANDS and {"PERSIST", *EXPIRE} & {*words[1:]})
        if conditional and ours in (("*", "-1"), ("_", "")):  # aborted, in RESP2 and RESP3
            return "even if it changes nothing"
        if type(theirs[1]) is list:
            failed = [reply for words, reply in zip(queued, theirs[1], strict=True) if words[0].upper() in COUNTERS]
            return "aborts the whole transaction" if ours[1] in IMPOSSIBLE and ours in failed else ""
        already_over = name == "SET" and {"EXAT", "PXAT"} & {*words} and {"1", "1000"} & {*words[3:]}
        not_aborted = theirs[0] != "-" and (type(ours[1]) is list or ours[1] in IMPOSSIBLE)
        return "`WATCH` does not notice" if not_aborted and already_over else ""


def compare(
    port: int, token: str, redis_port: int, *, seed: int, protocol: int, rounds: int, tick: Callable[[], Any] = int
) -> Counter[str]:
    """Our cluster must have one shard. `tick` is called before each round. Returns `Pair.seen`."""
    rng = Random(seed)
    with closing(Wire(port)) as ours, closing(Wire(redis_port)) as theirs:
        assert (
            ours.ask(["HELLO", str(protocol), "AUTH", "default", token])[0][0]
            == theirs.ask(["HELLO", str(protocol)])[0][0]
        )
        pair = Pair(ours, theirs, Commands(rng))
        pair.both(["FLUSHALL"])
        for _ in range(rounds):
            tick()
            rng.choice((lambda: pair.plain(1), lambda: pair.plain(rng.randrange(2, 20)), pair.multi))()
            pair.both(*STATE)
        return pair.seen
