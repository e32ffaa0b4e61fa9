"""Many clients in one process connect at the same time."""

from collections import Counter

import pytest
import trio
import trio.testing

from shardkv.raftlog.net import tcp_client
from shardkv.raftlog.net.base import CallFailed
from shardkv.raftlog.net.tcp_client import MAX_CONCURRENT_DIALS, TcpRpcClient


def test_clients_take_turns_to_dial_and_a_silent_address_holds_up_no_other(monkeypatch: pytest.MonkeyPatch) -> None:
    begun, answered = Counter[int](), trio.Event()

    async def dial(address: tuple[str, int], *_: object, **options: object) -> None:
        begun[address[1]] += 1
        await answered.wait()
        raise OSError("nobody listens")

    async def call(port: int) -> None:
        async with TcpRpcClient() as rpc:
            with pytest.raises(CallFailed, match="nobody listens"):
                await rpc.call(f"127.0.0.1:{port}", 1, [], timeout_s=60)

    async def main() -> None:
        async with trio.open_nursery() as nursery:
            for port in [1] * 50 + [2]:
                nursery.start_soon(call, port)
            await trio.testing.wait_all_tasks_blocked()
            assert begun == {1: MAX_CONCURRENT_DIALS, 2: 1}
            answered.set()

    monkeypatch.setattr(tcp_client, "dial", dial)
    trio.run(main)
    assert begun == {1: 50, 2: 1}
