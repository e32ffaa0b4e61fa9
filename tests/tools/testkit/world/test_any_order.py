"""Whatever happens to a host in whatever order: nothing of a former life is left, and the next one works."""

from __future__ import annotations

import pytest
import trio
from hypothesis import given, settings
from hypothesis import strategies as st

from shardkv.tools.testkit.world import World

pytestmark = pytest.mark.virtual

STEPS = ["ask", "ask", "cut", "heal", "kill", "crash", "start", "restart", "pause", "resume", "wait", "rest"]


@pytest.mark.slow
@settings(max_examples=150, deadline=None, derandomize=True)
@given(st.lists(st.sampled_from(STEPS)), st.integers(0, 1000))
def test_a_host_comes_back_from_everything(steps: list[str], seed: int) -> None:
    lives: list[int] = []

    async def serve() -> None:
        lives.append(len(lives))
        life = lives[-1]

        async def answer(stream: trio.SocketStream) -> None:
            async for _ in stream:
                assert life == lives[-1], "a dead one answers"
                await stream.send_all(b"%d" % life)

        await trio.serve_tcp(answer, 7)

    async def ask() -> None:
        while True:
            with trio.move_on_after(1):
                try:
                    async with await trio.open_tcp_stream("server", 7) as stream:
                        await stream.send_all(b"?")
                        if await stream.receive_some():
                            return
                except OSError, trio.BrokenResourceError:
                    await trio.sleep(0.1)

    async def main() -> None:
        server = world.host("server", serve)
        acts = {
            **{name: getattr(server, name) for name in ("kill", "crash", "start", "restart", "pause", "resume")},
            "cut": lambda: world.net.isolate("server"),
            "heal": world.net.heal,
            "ask": lambda: nursery.start_soon(ask),
        }
        async with trio.open_nursery() as nursery:
            for step in steps:
                if step in acts:
                    acts[step]()
                else:
                    await trio.sleep(0.3 if step == "wait" else 0)
            world.net.heal()
            server.resume()
            server.start()
            nursery.start_soon(ask)
        roots = [
            task
            for task in trio.lowlevel.current_task().child_nurseries[-1].child_tasks
            if "_run_root_task" in task.name
        ]
        assert len(roots) == 1

    world = World(seed)
    world.run(main)
