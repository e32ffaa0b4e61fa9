"""Replies become typed values. One of another format is an error of the call, whichever of its fields is wrong."""

from __future__ import annotations

from collections.abc import Iterator
from random import Random
from typing import Any

import pytest
import trio

from shardkv import txn
from shardkv.client.api import make_client, make_group_client
from shardkv.config import ShardConfig
from shardkv.ctrler.api import ControllerClient
from shardkv.ctrler.methods import ControllerMethod
from shardkv.errors import Maybe, Refused, VersionMismatch
from shardkv.raftlog.codec import CodecError
from shardkv.redis.calls import MultiCallCommandHandlers
from shardkv.redis.jobs import read_watched_versions
from shardkv.wire.codes import Code
from shardkv.wire.protocol import Check, ExpireStep, GetStep, Method, SetStep, Transact
from shardkv.wire.replies import (
    Change,
    Changes,
    KeyRead,
    Page,
    Reply,
    Row,
    ShardStatus,
    TxnOutcome,
    as_number,
    changes_of,
    get_many_partial_reads_of,
    outcome_of,
    page_of,
    statuses_of,
    versions_of,
)
from tests.support.fake_peers import IDLE_CONTROLLERS_STATUS

CONFIG = ShardConfig.initial(1).to_json()
STATUS = [0, "serving", 1, None, 2, 30, 4, 5]


def ok(*fields: Any) -> Reply:
    return Reply(Code.OK, fields)


def test_a_batch_of_puts_has_a_version_for_each_key() -> None:
    assert versions_of(2, ok([True, 1, 7])) == [1, 7]
    for results in ([True, 1], [True, 1, 2, 3], [False, 1, 2], [1, 1, 2], [True, 1, True], [True, 1, None], None):
        with pytest.raises(CodecError):
            versions_of(2, ok(results))


def test_a_page_leaves_out_expired_keys_but_continues_after_them() -> None:
    rows = [[b"k", b"v", 1], [b"old", None, 0]]
    assert page_of(ok(rows, True)) == Page([Row(b"k", b"v", 1)], b"old\0")
    assert page_of(ok(rows, False)).after is None
    too_large = [bytes(401), b"v", 1], [b"k", bytes((1 << 20) + 1), 1], [b"k", b"v", 1 << 64]
    for row in ([b"k", b"v", 0], [b"k", b"v"], ["k", b"v", 1], [b"k", "v", 1], [b"k", b"v", True], b"kv1", *too_large):
        with pytest.raises(CodecError):
            page_of(ok([row], False))
    with pytest.raises(CodecError, match="without rows"):
        page_of(ok([], True))


def test_changes_reads_and_statuses_have_names() -> None:
    assert changes_of(ok(7, [[b"k", None, 0]])) == Changes(7, [Change(b"k", None, 0)], complete=False)
    assert changes_of(ok(7, [], True)).complete
    assert get_many_partial_reads_of(ok([[0, b"v", 3], [1], [16], [0, b"w", 4]])) == [KeyRead(b"v", 3, None), None]
    assert statuses_of(ok([STATUS])) == [ShardStatus(*STATUS)]


def test_a_later_release_may_add_to_the_state_of_a_shard() -> None:
    assert statuses_of(ok([[*STATUS, "new"]])) == [ShardStatus(*STATUS)]
    with pytest.raises(CodecError):
        statuses_of(ok([STATUS[:-1]]))


def test_each_result_of_a_transaction_has_the_type_of_its_step() -> None:
    inner = Transact((Check(b"k"),), (SetStep(b"k", b"v"),), (GetStep(b"k"),))
    done = outcome_of(
        Transact((), (GetStep(b"k"), inner, ExpireStep(b"k", 5))), ok([True, [b"v", 1, 9], [False, None], True])
    )
    assert done == TxnOutcome(True, [KeyRead(b"v", 1, 9), TxnOutcome(False, [None]), True])
    assert [type(result) for result in done.results] == [KeyRead, TxnOutcome, bool]
    assert type(as_number(True)) is int
    with pytest.raises(CodecError, match="has none"):
        outcome_of(Transact((), (GetStep(b"k"),)), ok([False]))


class Canned:
    """A network whose servers have one reply for each method."""

    def __init__(self, nursery: trio.Nursery, replies: dict[int, list[Any]]) -> None:
        self.start_soon = nursery.start_soon
        self._replies = replies

    async def call(self, server: str, method: int, args: list[Any], **options: Any) -> list[Any]:
        await trio.lowlevel.checkpoint()
        return self._replies.get(method, [int(Code.BAD_REQUEST), "unknown method"])


def spoiled(items: list[Any], first: int = 0) -> Iterator[list[Any]]:
    """The array with one item missing, or of a type that no field has, at any depth."""
    for at in range(first, len(items)):
        yield [*items[:at], 1.5, *items[at + 1 :]]
        if type(items[at]) is list:
            yield from ([*items[:at], inner, *items[at + 1 :]] for inner in spoiled(items[at]))
    if len(items) > 1:
        yield items[:-1]


def run(connect: Any, call: Any, replies: dict[int, list[Any]]) -> Any:
    """The result of a call, or its exception."""

    async def main() -> Any:
        async with trio.open_nursery() as nursery:
            nursery.cancel_scope.deadline = trio.current_time() + 60
            try:
                return await call(connect(Canned(nursery, replies), ["a:1"], Random(1)))
            except Exception as error:  # noqa: BLE001  # tidy: the test looks at it
                return error
            finally:
                nursery.cancel_scope.cancel()

    return trio.run(main)


ROWS = [[b"k", b"v", 1]]
OTHERS = {Method.SCAN: [0, ROWS, False]}
CALLS = {
    "get": (lambda kv: kv.get("k"), Method.GET, [0, b"v", 1], (b"v", 1)),
    "ttl": (lambda kv: kv.ttl("k"), Method.TTL, [0, 1500], 1.5),
    "scan": (lambda kv: anext(kv.scan()), Method.SCAN, [0, ROWS, False], (b"k", b"v", 1)),
    "watch": (lambda kv: anext(kv.watch("k")), Method.WATCH, [0, 5, ROWS], (b"k", b"v", 1, False)),
    "watch again": (
        lambda kv: anext(kv.watch("k", after="0:4")),
        Method.CHANGES,
        [0, 5, ROWS, True],
        (b"k", b"v", 1, False),
    ),
    "DBSIZE": (lambda kv: _dbsize(kv), Method.STATUS, [0, [STATUS]], 2),
    "put": (lambda kv: kv.put("k", b"v"), Method.WRITE, [0, 3], 3),
    "delete": (lambda kv: kv.delete("k"), Method.WRITE, [0, 3], 3),
    "put with a ttl": (lambda kv: kv.put("k", b"v", ttl=1), Method.WRITE, [0, [True, 3]], 3),
    "txn": (
        lambda kv: kv.txn(txn.get("k"), txn.add("k"), txn.expire("k", 1)),
        Method.WRITE,
        [0, [True, [b"1", 1, None], 2, True]],
        (True, [(b"1", 1), 2, True]),
    ),
}


async def _dbsize(kv: Any) -> int:
    kv._router.owner = lambda shard: 1  # a single group has no number
    return await MultiCallCommandHandlers().dbsize(kv)


@pytest.mark.parametrize("name", CALLS)
def test_a_reply_of_another_format_refuses_a_read_and_leaves_a_write_unknown(name: str) -> None:
    call, method, good, result = CALLS[name]
    assert run(make_group_client, call, {**OTHERS, method: good}) == result
    for bad in spoiled(good, first=1):
        error = run(make_group_client, call, {**OTHERS, method: bad})
        assert type(error) is (Maybe if method is Method.WRITE else Refused), (bad, error)
        assert "another format" in str(error)


@pytest.mark.parametrize(("ttl", "good"), [(None, [2, 7]), (1, [0, [False, [b"v", 7, None]]])])
def test_a_mismatch_of_another_format_leaves_a_write_unknown(ttl: int | None, good: list[Any]) -> None:
    def put(reply: list[Any]) -> Any:
        return run(make_group_client, lambda kv: kv.put("k", b"v", 1, ttl=ttl), {Method.WRITE: reply})

    assert (type(put(good)), put(good).current) == (VersionMismatch, 7)
    assert {type(put(bad)) for bad in spoiled(good, first=1)} == {Maybe}


@pytest.mark.parametrize("one", [7, [0], [0, b"v"], [0, "v", 1], [0, b"v", None]])
def test_a_key_of_another_format_among_many_refuses_the_read(one: Any) -> None:
    error = run(
        make_group_client, lambda kv: read_watched_versions(kv, [b"a", b"b"]), {Method.GET_MANY: [0, [[1], one]]}
    )
    assert type(error) is Refused and "another format" in str(error)


def test_a_configuration_of_another_format_refuses_the_call() -> None:
    for bad in ([], *spoiled([0, CONFIG, None, [[1, ["a:1"]]]])):
        assert type(run(make_client, lambda kv: kv.get("k"), {ControllerMethod.QUERY: bad})) is Refused, bad


CONTROLS = {
    ControllerMethod.JOIN: (lambda control: control.join({1: ["a:1"]}), [0, 2]),
    ControllerMethod.CANCEL: (lambda control: control.cancel(b"id"), [0, 2]),
    ControllerMethod.REQUEST: (lambda control: control.request_state(b"id"), [0, "done", 2, ""]),
    ControllerMethod.STATUS: (lambda control: control.status(), [0, IDLE_CONTROLLERS_STATUS]),
    ControllerMethod.HISTORY: (lambda control: control.history(1, 1), [0, [[1, CONFIG, b"id", 5, 6]]]),
    ControllerMethod.TOKENS: (lambda control: control.tokens(), [0, [["name", bytes(32), 1, 5]]]),
}


@pytest.mark.parametrize("method", CONTROLS)
def test_a_controllers_reply_of_another_format_is_a_codec_error(method: ControllerMethod) -> None:
    call, good = CONTROLS[method]
    assert not isinstance(run(ControllerClient, call, {method: good}), Exception)
    for bad in spoiled(good):
        assert type(run(ControllerClient, call, {method: bad})) is CodecError, bad
