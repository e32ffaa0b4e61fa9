"""The check of a state machine finds each way to depend on something else than tables and commands, and names the
command."""

from __future__ import annotations

import random
import time

import pytest

from shardkv.store.engine import WriteTxn
from shardkv.testing import SimpleMachine, check_machine
from shardkv.tools.testkit.state_machines import determinism
from shardkv.tools.testkit.state_machines.determinism import execute_commands

COMMANDS = [b"add ann", b"add bob", b"add cyd", *(b"add %d" % number for number in range(17)), b"list"]


class Names(SimpleMachine):
    """A list of names, in the order in which they came."""

    tables = ("names",)

    def execute(self, txn: WriteTxn, command: bytes) -> bytes:
        if command == b"list":
            return b" ".join(self.order([name for _, name in txn.scan("names")]))
        number = len(list(txn.scan("names")))
        txn.put("names", b"%09d" % number, command.removeprefix(b"add "))
        return b"%d" % number

    def order(self, names: list[bytes]) -> list[bytes]:
        return names


class InASet(Names):
    """Puts names into a set, whose order is another one in each process."""

    def order(self, names: list[bytes]) -> list[bytes]:
        return list(set(names))


class Remembers(Names):
    """Counts in an attribute, which a restart loses."""

    seen = 0

    def execute(self, txn: WriteTxn, command: bytes) -> bytes:
        self.seen += 1
        return super().execute(txn, command) + b" of %d" % self.seen


class Caches(Names):
    """Reads the number of names only once. That survives a restart, but not a snapshot."""

    count = None

    def execute(self, txn: WriteTxn, command: bytes) -> bytes:
        if self.count is None:
            self.count = len(list(txn.scan("names")))
        self.count += 1
        return super().execute(txn, command) + b" of %d" % self.count


class TrustsItsCache(Caches):
    """Raises an exception if its cache is stale."""

    def execute(self, txn: WriteTxn, command: bytes) -> bytes:
        if self.count not in (None, len(list(txn.scan("names")))):
            raise LookupError("stale")
        return super().execute(txn, command)


class ValidatesItsCache(Caches):
    """Drops its cache if the table has a name that it has not counted."""

    def execute(self, txn: WriteTxn, command: bytes) -> bytes:
        if self.count is not None and txn.get("names", b"%09d" % self.count):
            self.count = None
        return super().execute(txn, command)


class IsToldOfSnapshots(Caches):
    """Has the hooks of shardkv's own machines."""

    _alarm_checks_time = False

    def _knows(self, txn, command, level):
        return True

    def _state_replaced(self):
        self.count = None


class CachesASetting(SimpleMachine):
    """Its cache goes stale only if it misses the command `set`."""

    tables = ("settings",)
    setting = None

    def execute(self, txn: WriteTxn, command: bytes) -> bytes:
        if command == b"set":
            txn.put("settings", b"mode", b"on")
        if command == b"set" or self.setting is None:
            self.setting = txn.get("settings", b"mode") or b"off"
        return self.setting


class DropsItsCache(CachesASetting):
    """Each write drops its cache, so that goes stale only if it misses all writes between two reads."""

    def execute(self, txn: WriteTxn, command: bytes) -> bytes:
        if command.startswith(b"set"):
            txn.put("settings", b"mode", command)
            self.setting = None
            return b"ok"
        self.setting = self.setting or txn.get("settings", b"mode") or b"off"
        return self.setting


class Dated(Names):
    """Writes the date of today into its tables, and says nothing about it."""

    def execute(self, txn: WriteTxn, command: bytes) -> bytes:
        txn.put("names", b"~today", time.strftime("%Y-%m-%d", time.gmtime(time.time())).encode())
        return b"ok"


class Lucky(Names):
    """Draws a random number."""

    def order(self, names: list[bytes]) -> list[bytes]:
        return [*random.sample(names, len(names)), b"%d" % random.getrandbits(64)]


class Strict(Names):
    """Raises an exception for a command that it does not know."""

    def execute(self, txn: WriteTxn, command: bytes) -> bytes:
        return {b"add": b"ok"}[command[:3]]


@pytest.mark.slow
def test_a_good_machine_passes() -> None:
    check_machine(Names, COMMANDS)


@pytest.mark.parametrize("machine", [ValidatesItsCache, IsToldOfSnapshots])
def test_a_cache_that_cannot_go_stale_passes(machine, monkeypatch) -> None:
    monkeypatch.setattr(determinism, "_execute_in_subprocess", execute_commands)  # it only takes time
    check_machine(machine, COMMANDS)


@pytest.mark.parametrize("before", range(1, 17))
def test_a_cache_is_found_whichever_single_command_makes_it_stale(before) -> None:
    with pytest.raises(AssertionError, match=f"after a snapshot, command {before + 2} of .* b'off' and not b'on'"):
        check_machine(CachesASetting, [b"get"] * before + [b"set", b"get"])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("machine", "why"),
    [
        (
            InASet,
            "in another process, command 21 of 21, b'list', has the reply b'.* and not b'.*: .* the order of a set",
        ),
        (
            Remembers,
            "after a restart, command 2 of 21, b'add bob', has the reply b'1 of 1' and not b'1 of 2': .* tables",
        ),
        (Caches, "after a snapshot, command 3 of 21, b'add cyd', has the reply b'2 of 2' and not b'2 of 3'"),
        (TrustsItsCache, "after a snapshot, command 3 of 21, b'add cyd', raised LookupError: stale: a snapshot"),
        (Dated, "in another process, command 1 of 21, b'add ann', has another state: .* the clock"),
        (Lucky, "after a restart, command 21 of 21, b'list', has the reply"),
        (Strict, r"command 21 of 21, b'list', raised KeyError: b'lis'"),
    ],
)
def test_a_machine_that_cannot_be_replicated_is_found(machine: type[Names], why: str) -> None:
    with pytest.raises(AssertionError, match=why):
        check_machine(machine, COMMANDS)


@pytest.mark.parametrize(
    "commands",
    [
        *([b"get 1", *[b"set"] * writes, b"get 2"] for writes in (1, 2, 3, 4)),
        [b"get", *[b"set"] * 30, b"get"],
        [*[b"set"] * 150, b"get 1", b"set again", b"get 2"],
    ],
    ids=len,
)
def test_a_cache_is_found_that_only_a_stretch_of_missed_writes_makes_stale(commands) -> None:
    with pytest.raises(AssertionError, match=f"after a snapshot, command {len(commands)} of"):
        check_machine(DropsItsCache, commands)


def test_a_machine_that_cannot_be_imported_is_refused() -> None:
    class Local(Names):
        pass

    with pytest.raises(TypeError, match="at the top of a module"):
        check_machine(Local, COMMANDS)


def test_outcomes_are_compared_row_by_row() -> None:
    reply, state, rows = execute_commands(Names, [*COMMANDS[:3], b"list"])[3]
    assert reply == "b'ann bob cyd'" and len(state) == len(rows) == 32


@pytest.mark.slow
def test_commands_may_be_bytearrays() -> None:
    check_machine(Names, map(bytearray, COMMANDS[:3]))
    with pytest.raises(AssertionError, match="after a snapshot, command 32 of"):
        check_machine(DropsItsCache, map(bytearray, [b"get", *[b"set"] * 30, b"get"]))
