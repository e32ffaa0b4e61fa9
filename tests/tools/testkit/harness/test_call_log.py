"""The record of the calls of a test's own clients."""

import inspect
import re
from contextlib import asynccontextmanager
from unittest import mock

import pytest
import trio

import shardkv
from shardkv import txn
from shardkv.client.session import ShardSession, Write
from shardkv.raftlog.net.access import REDACTED_TOKEN, Role, Token
from shardkv.tools.cluster.layout import Layout
from shardkv.tools.inspect.report.redaction import TokenRedactor
from shardkv.tools.inspect.text.call_values import MAX_KEPT_BYTES
from shardkv.tools.testkit.harness import call_log
from shardkv.tools.testkit.harness.awaits import MissingAwaitDetector
from shardkv.tools.testkit.harness.call_arguments import bounded_copy, show_copy
from shardkv.wire.codes import Code
from shardkv.wire.protocol import Put
from shardkv.wire.replies import Reply
from tests.support.recorded_calls import play_recorded

TOKEN = bytes(range(32)).hex()


@pytest.fixture
def play(tmp_path):
    def play(test):
        async def with_a_client(cluster):
            async with cluster.client() as kv:
                await test(cluster, kv)

        return play_recorded(with_a_client, tmp_path, Layout(1, 1, 1, shards=1))[0]

    return play


def test_a_call_has_its_line_its_times_and_its_answer_or_error(play):
    async def test(cluster, kv):
        await kv.add("n", 5)  # the line
        with pytest.raises(shardkv.NoKey):
            await kv.get(key="missing")
        await kv.get_many(iter(["n"]))
        await kv.txn(txn.put("n", b"6"))
        await cluster.controller_client().query()
        await cluster.kill("server-1-0")
        with trio.move_on_after(2):
            await kv.get("n")

    recorded = play(test)
    assert [(call.client, call.text, call.answer or call.error, call.keys) for call in recorded.calls] == [
        ("client 1", "add(n, 5)", "5", ["n"]),
        ("client 1", "get(key=missing)", "NoKey", ["missing"]),
        ("client 1", "get_many(<list_iterator>)", "{n: 5, version 1}", []),
        ("client 1", "txn(SetStep(n, 6, None))", "TxnResult(True, [2])", ["n"]),
        ("controller client 1", "query()", "configuration 1", ["configuration"]),
        ("client 1", "get(n)", "Cancelled", ["n"]),
    ]
    add, *_, cancelled = recorded.calls
    assert re.search(r"(?m)^> \d+ +await kv.add.*# the line", recorded.excerpts[add.source])
    assert add.source.startswith("test_call_log.py:") and len(add.writes) == 1
    assert cancelled.end_ms - cancelled.begin_ms == pytest.approx(2000, abs=1)


def test_a_workload_and_the_renewals_of_a_lock_are_not_recorded(play):
    async def test(cluster, kv):
        async with cluster.workload(), kv.lock("door", ttl=0.3):
            await trio.sleep(0.5)
            assert [row async for row in kv.scan(prefix="door")]

    calls = play(test).calls
    assert [call.text for call in calls] == ["acquire(door)", "scan(prefix=door)", "release(door)"]
    assert len(calls[0].writes) == 1
    assert calls[1].keys == ["door"] and calls[1].answer.startswith("[door: ")


def test_a_scan_shows_how_far_it_has_come(play):
    async def test(cluster, kv):
        await kv.put_many({"a": b"1", "b": b"2"})
        assert [row async for row in kv.scan(prefix="c")] == []
        await anext(kv.scan())
        with trio.move_on_after(1):
            async with kv.watch("b") as watch:
                await anext(watch), await anext(watch)
        cluster.pause("server-1-0")
        with trio.move_on_after(1):
            await anext(kv.scan())

    told = [call.answer or call.error for call in play(test).calls[1:]]
    assert told == ["[]", "[a: 1 ...", "[b: 2 ...", "Cancelled"]


def test_a_scan_that_hangs_after_its_first_rows_shows_its_timeout(play):
    async def test(cluster, kv):
        await kv.put_many({f"k{number}": b"1" for number in range(10)})
        scan = kv.scan()
        scan._page_rows = 2
        with trio.move_on_after(3):
            async for _ in scan:
                cluster.pause("server-1-0")

    call = play(test).calls[-1]
    assert call.error == "Cancelled" and call.end_ms - call.begin_ms >= 2999


def test_a_write_that_was_redirected_and_then_lost_is_not_answered():
    write = Write(Put(b"a", b"", None), b"", ShardSession(1))
    write.begin()
    write.note(Reply(Code.WRONG_GROUP, (), None), 0)
    write.uncertain = True
    assert not call_log._sent_write(write, 0).is_answered


def test_a_mocked_clock_or_connect_does_not_disturb_the_record(play, monkeypatch):
    @asynccontextmanager
    async def connect(*_, **__):
        yield object()

    async def test(cluster, kv):
        with mock.patch("time.time", side_effect=[]), pytest.raises(shardkv.NoKey):
            async with cluster.client() as other:
                cluster.heal()
                await other.get("missing")
        monkeypatch.setattr(shardkv, "connect", connect)
        async with cluster.client():
            pass

    assert [call.error for call in play(test).calls] == ["NoKey"]


def test_a_call_has_all_its_keys_or_none(play):
    async def test(cluster, kv):
        await kv.get_many(list("abcdef"))
        await kv.get_many([str(number) for number in range(17)])
        await kv.txn(txn.put("a", b"b"), when=[txn.check("c", version=0), txn.check("d", version=0)])

    assert [call.keys for call in play(test).calls] == [list("abcdef"), [], list("acd")]


def test_a_request_is_shared_even_with_a_call_that_was_dropped(play, monkeypatch):
    async def test(cluster, kv):
        for request in (b"twice", b"once", b"twice"):
            await cluster.controller_client().move(0, 1, request=request)

    monkeypatch.setattr(call_log, "MAX_RECORDED_CALLS", 2)
    assert [call.writes[0].is_shared for call in play(test).calls] == [False, True]


def test_a_call_that_outlives_its_client_keeps_its_write(play):
    async def add(kv):
        with pytest.raises(shardkv.Maybe):
            await kv.add("n", deadline_s=1)

    async def test(cluster, _):
        async with trio.open_nursery() as nursery, cluster.client() as kv:
            await kv.add("n")
            cluster.pause("server-1-0")
            nursery.start_soon(add, kv)
            await trio.sleep(0.1)

    assert [call.writes[0].number for call in play(test).calls] == [1, 2]


def test_a_call_that_is_a_task_of_its_own_has_the_line_that_started_it(play):
    async def test(cluster, kv):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(kv.add, "n")

    recorded = play(test)
    (call,) = recorded.calls
    assert re.search(r"> +\d+ +nursery.start_soon\(kv.add", recorded.excerpts[call.source])


def test_only_the_newest_calls_are_kept(play, monkeypatch):
    async def test(cluster, kv):
        for number in range(5):
            await kv.get(str(number), None)

    monkeypatch.setattr(call_log, "MAX_RECORDED_CALLS", 2)
    recorded = play(test)
    assert ([call.keys for call in recorded.calls], recorded.dropped) == ([["3"], ["4"]], 3)


def test_a_recorded_client_keeps_its_type_and_can_be_mocked(play):
    async def test(cluster, kv):
        assert type(kv) is shardkv.Client and inspect.iscoroutinefunction(kv.put)
        assert "version" in inspect.signature(kv.put).parameters
        for owner in (kv, shardkv.Client):
            with mock.patch.object(owner, "put", return_value=7):
                async with cluster.client():  # which must not wrap the mock
                    assert await kv.put("a", b"") == 7
                kv.put.assert_awaited_once_with("a", b"")
        with mock.patch.object(shardkv.Client, "put", autospec=True, side_effect=shardkv.Client.put) as spy:
            async with cluster.client():
                with mock.patch("time.time", side_effect=[]):
                    await kv.put("real", b"")
        assert spy.await_count == 1

    assert [call.text for call in play(test).calls] == ["put(real, '')"]


def test_wrong_arguments_raise_at_the_call_and_are_not_recorded(play):
    async def test(cluster, kv):
        for call, words in (
            (lambda: kv.put("a"), r"Client.put\(\) missing 1 required positional argument: 'value'"),
            (lambda: kv.get("a", timeout=1), "unexpected keyword argument 'timeout'"),
            (lambda: kv.lock("door", ttl=1).acquire(1), "takes 1 positional argument"),
            (lambda: cluster.controller_client().move(0), "'gid'"),
        ):
            with pytest.raises(TypeError, match=words):
                call()
        await kv.put("a", b"1", version=0)
        await kv.put("a", b"2", 1)

    assert [call.text for call in play(test).calls] == ["put(a, 1, version=0)", "put(a, 2, 1)"]


def test_the_autospec_of_a_recorded_client_is_async_and_checks_arguments(play):
    async def test(cluster, kv):
        for model in (kv, shardkv.Client):
            fake = mock.create_autospec(model, instance=True)
            await fake.put("a", b"")
            fake.put.assert_awaited_once_with("a", b"")
            with pytest.raises(TypeError):
                await fake.put("a")

    assert not play(test).calls


def test_a_missing_await_of_a_recorded_call_is_reported_once_with_the_line_of_the_test(play):
    reported, lines = [], []

    async def test(cluster, kv):
        awaits = MissingAwaitDetector(reported.append)
        with awaits.watching():
            awaits.watch(kv).put("a", b""), lines.append(inspect.currentframe().f_lineno)

    assert not play(test).calls
    assert reported == [f"put() had no effect: it needs `await` ({__file__}:{lines[0]})"]


def test_every_public_call_of_a_client_is_recorded():
    for kind in call_log._READS:
        public = {name for name, _ in inspect.getmembers(kind, inspect.iscoroutinefunction) if name[0] != "_"}
        assert public <= {*call_log._READS[kind].split(), *call_log._WRITES[kind].split()}


class Hostile(dict):
    def items(self):
        raise AssertionError

    __iter__ = __len__ = __repr__ = items


@pytest.mark.parametrize(
    ("value", "text"),
    [
        (b"x" * 5000, "x" * 40 + "... (5,000 bytes)"),
        (dict.fromkeys("abcdef", b"\x01"), "{a: 0x01, b: 0x01, c: 0x01, d: 0x01, and 2 more}"),
        ([[[[1]]]], "[[[<list>]]]"),
        pytest.param(10**5000, "<int>", id="huge"),
        pytest.param(Hostile(a=1), "{a: 1}", id="hostile"),
        ("a\nb\x1b", "0x610a621b"),
        ("a\nb", "a\\nb"),
        (Token(bytes(range(32))), "<Token>"),
        (Role(1), "<Role>"),
        (f"{'key=' * 8}{TOKEN}", f"{'key=' * 8}(hidden)"),
        (f"a\n{TOKEN}", "a\\n(hidden)"),
        (b"\x80" + TOKEN.encode(), "0x(hidden)"),
        (f"{'f' * (MAX_KEPT_BYTES - 21)} {TOKEN}", f"(hidden) (hidden)... ({MAX_KEPT_BYTES + 44} bytes)"),
    ],
)
def test_an_argument_is_bounded_and_hidden_before_it_is_shortened(tmp_path, value, text):
    hide = TokenRedactor([tmp_path], "").hide
    assert show_copy(bounded_copy(value), hide).replace(REDACTED_TOKEN, "(hidden)") == text


def test_a_copy_is_not_changed_with_its_original():
    values = {"a": bytearray(b"old")}
    copy = bounded_copy(values)
    values["a"][:], values["b"] = b"new", b""
    assert show_copy(copy, str) == "{a: old}"
