"""The config store of the peer that leads."""

from __future__ import annotations

from collections.abc import Callable
from types import SimpleNamespace
from typing import Any, cast

import pytest

from shardkv.ctrler.config_store import LocalStore
from shardkv.errors import Maybe, Unavailable
from shardkv.machine.kv_machine import KvMachine
from shardkv.raftlog.machine import NotLeader, NotTaken, ReplicatedStateMachine, Unknown
from shardkv.wire.codes import Code

pytestmark = pytest.mark.virtual


class Full:
    """A group whose reads are refused three times."""

    def __init__(self, leads: bool) -> None:
        self.is_leader = lambda: leads
        self.refusals = 3

    def when_readable(self, read: Callable[[Any], Any], done: Callable[[Any], Any]) -> None:
        """Refuse, or answer."""
        self.refusals -= 1
        done(NotLeader(0) if self.refusals >= 0 else [int(Code.OK), b"v", 7])


async def test_a_leader_with_too_many_reads_is_asked_again() -> None:
    def store(group: Full) -> LocalStore:
        return LocalStore(cast("ReplicatedStateMachine", group), KvMachine())

    assert await store(Full(leads=True)).get("next") == (b"v", 7)
    with pytest.raises(Unavailable):
        await store(Full(leads=False)).get("next")


@pytest.mark.parametrize(
    ("outcome", "error"), [(Unknown("cut off"), Maybe), (NotLeader(1), Unavailable), (NotTaken("full"), Unavailable)]
)
async def test_a_put_has_certainly_failed_only_if_it_was_not_proposed(outcome: Any, error: type[Exception]) -> None:
    group: Any = SimpleNamespace(submit=lambda operation, done: done(outcome))
    with pytest.raises(error) as raised:
        await LocalStore(group, KvMachine()).put("next", b"v", 0)
    assert raised.type is error
