"""What happens to connections and programs when hosts and links fail."""

from __future__ import annotations

import socket
import time
from collections.abc import Awaitable, Callable

import pytest
import trio

from shardkv.tools.testkit.world import HostCrashed, LinkConditions, World


async def echo(stream: trio.SocketStream) -> None:
    async for data in stream:
        await stream.send_all(data)


async def echo_server() -> None:
    await trio.serve_tcp(echo, 7)


def play(main: Callable[[World], Awaitable[None]], seed: int = 1, **options: object) -> World:
    world = World(seed, **options)  # type: ignore[arg-type]
    world.run(main, world)
    return world


async def ask(stream: trio.SocketStream, question: bytes = b"?") -> None:
    await stream.send_all(question)
    assert await stream.receive_some() == question


@pytest.mark.medium
def test_a_killed_host_closes_its_connections_and_a_restarted_one_answers() -> None:
    async def main(world: World) -> None:
        server = world.host("server", echo_server)
        stream = await trio.open_tcp_stream("server", 7)
        await ask(stream)
        server.kill()
        assert await stream.receive_some() == b""
        with pytest.raises(OSError, match="all attempts to connect to server:7 failed"):
            await trio.open_tcp_stream("server", 7)
        server.start()
        await ask(await trio.open_tcp_stream("server", 7))

    play(main)


def test_a_crashed_host_is_silent_until_it_is_back() -> None:
    async def main(world: World) -> None:
        server = world.host("server", echo_server)
        stream = await trio.open_tcp_stream("server", 7)
        server.crash()
        await stream.send_all(b"?")
        with trio.move_on_after(100) as patience:
            await stream.receive_some()
        assert patience.cancelled_caught
        server.start()
        with pytest.raises(trio.BrokenResourceError) as caught:
            await stream.receive_some()
        assert isinstance(caught.value.__cause__, ConnectionResetError)
        assert world.now() < 100 + 103  # the next time that the data is sent again

    play(main)


def test_data_waits_for_the_end_of_a_cut() -> None:
    async def main(world: World) -> None:
        world.host("server", echo_server)
        stream = await trio.open_tcp_stream("server", 7)
        world.net.isolate("server")
        await stream.send_all(b"?")
        with trio.move_on_after(10) as patience:
            await stream.receive_some()
        assert patience.cancelled_caught
        world.net.heal()
        assert await stream.receive_some() == b"?"
        assert 10 < world.now() < 20

    play(main)


def test_a_cut_in_one_direction_loses_only_the_answers() -> None:
    heard = []

    async def listen(stream: trio.SocketStream) -> None:
        heard.append(await stream.receive_some())
        await stream.send_all(b"!")

    async def main(world: World) -> None:
        world.host("server", trio.serve_tcp, listen, 7)
        stream = await trio.open_tcp_stream("server", 7)
        world.net.block("server", "test")
        await stream.send_all(b"?")
        with trio.move_on_after(1):
            await stream.receive_some()
        assert heard == [b"?"]
        world.net.unblock("server", "test")
        assert await stream.receive_some() == b"!"

    play(main)


@pytest.mark.parametrize(("option", "least_s", "most_s"), [(0, 900, 930), (3000, 2.9, 3.1)])
@pytest.mark.linux("TCP_USER_TIMEOUT")
def test_unanswered_data_ends_the_connection(option: int, least_s: float, most_s: float) -> None:
    async def main(world: World) -> None:
        world.host("server", echo_server)
        stream = await trio.open_tcp_stream("server", 7)
        stream.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, option)
        world.net.block("server", "test")
        await stream.send_all(b"?")
        with pytest.raises(trio.BrokenResourceError) as caught:
            await stream.receive_some()
        assert isinstance(caught.value.__cause__, TimeoutError)
        assert least_s < world.now() < most_s

    play(main)


@pytest.mark.linux("TCP_KEEPIDLE")
def test_keep_alive_finds_out_that_the_other_side_is_gone() -> None:
    async def main(world: World) -> None:
        server = world.host("server", echo_server)
        stream = await trio.open_tcp_stream("server", 7)
        stream.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        for name, value in ((socket.TCP_KEEPIDLE, 10), (socket.TCP_KEEPINTVL, 5), (socket.TCP_KEEPCNT, 3)):
            stream.setsockopt(socket.IPPROTO_TCP, name, value)
        with trio.move_on_after(100):
            await stream.receive_some()
        server.crash()
        with pytest.raises(trio.BrokenResourceError):
            await stream.receive_some()
        assert 100 < world.now() < 130

    play(main)


def test_connecting_to_a_host_without_power_takes_two_minutes_to_fail() -> None:
    async def main(world: World) -> None:
        world.host("server", echo_server).crash()
        sock = trio.socket.socket()
        with pytest.raises(TimeoutError):
            await sock.connect(("server", 7))
        assert 126 < world.now() < 128

    play(main)


def test_the_tasks_of_a_dead_host_end_at_once_and_reach_nobody() -> None:
    told: list[str] = []

    async def stubborn(world: World) -> None:
        stream = await trio.open_tcp_stream("server", 7)
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(trio.sleep, 5)
                with trio.CancelScope(shield=True):
                    await trio.sleep_forever()
        finally:
            told.append(f"finally at {world.now():g}")
            with trio.CancelScope(shield=True):
                await stream.send_all(b"last words")
                await trio.sleep(100)
            told.append("never")

    async def main(world: World) -> None:
        heard: list[bytes] = []

        async def listen(stream: trio.SocketStream) -> None:
            heard.append(await stream.receive_some())

        world.host("server", trio.serve_tcp, listen, 7)
        client = world.host("client", stubborn, world)
        await trio.sleep(2)
        client.kill()
        await trio.sleep(200)
        assert told == ["finally at 2"]
        assert heard == [b""]

    play(main)


def test_a_paused_host_does_nothing_and_continues_where_it_was() -> None:
    ticks: list[float] = []

    async def tick(world: World) -> None:
        while True:
            await trio.sleep(1)
            ticks.append(round(world.now(), 3))

    async def main(world: World) -> None:
        server = world.host("server", echo_server)
        server.add(tick, world)
        await trio.sleep(2.5)
        server.pause()
        stream = await trio.open_tcp_stream("server", 7)  # the system accepts it
        await stream.send_all(b"?")
        await trio.sleep(10)
        assert ticks == [1, 2]
        server.resume()
        assert await stream.receive_some() == b"?"
        await trio.sleep(1.5)
        assert ticks[2] == pytest.approx(12.5, abs=0.01)
        assert ticks[3] == pytest.approx(13.5, abs=0.01)

    play(main)


def test_a_paused_host_can_be_killed_and_a_world_can_end_with_one() -> None:
    async def main(world: World) -> None:
        server = world.host("server", echo_server)
        await trio.sleep(1)
        server.pause()
        await trio.sleep(1)
        server.kill()
        server.start()
        await ask(await trio.open_tcp_stream("server", 7))
        server.pause()
        await trio.sleep(1)

    play(main)


def test_what_runs_on_a_host_that_goes_down_raises() -> None:
    async def main(world: World) -> None:
        laptop = world.host("laptop")
        assert await laptop.run(trio.to_thread.run_sync, socket.gethostname) == "laptop"
        with pytest.raises(ZeroDivisionError):
            await laptop.run(trio.to_thread.run_sync, divmod, 1, 0)
        async with trio.open_nursery() as nursery:

            async def crash() -> None:
                await trio.sleep(1)
                laptop.crash()

            nursery.start_soon(crash)
            with pytest.raises(HostCrashed, match="laptop went down while it ran sleep"):
                await laptop.run(trio.sleep, 100)
        with pytest.raises(HostCrashed, match="laptop is down"):
            await laptop.run(trio.sleep, 100)

    play(main)


def test_wall_clocks_jump_and_time_outs_do_not() -> None:
    async def main(world: World) -> None:
        async def clocks() -> tuple[float, float]:
            return time.time(), time.monotonic()

        host = world.host("late")
        before = await host.run(clocks)
        host.set_clock(ahead_s=-3600)
        after = await host.run(clocks)
        assert after[0] - before[0] == pytest.approx(-3600)
        assert after[1] == before[1]
        assert time.time() == pytest.approx(before[0])

    play(main)


def test_clocks_drift_and_time_outs_with_them() -> None:
    async def nap(seconds: float) -> tuple[float, ...]:
        """How long it takes by each clock."""
        clocks = (time.time, time.monotonic, trio.current_time)
        before = [clock() for clock in clocks]
        await trio.sleep(seconds)
        return tuple(clock() - earlier for clock, earlier in zip(clocks, before, strict=True))

    async def main(world: World) -> None:
        fast, slow = world.host("fast"), world.host("slow")
        async with trio.open_nursery() as nursery:
            nursery.start_soon(slow.run, nap, 10)  # is asleep when its clock changes
            await trio.sleep(5)
            fast.set_clock(speed=1.25)
            slow.set_clock(speed=0.5)
        assert world.now() == pytest.approx(5 + 5 / 0.5)
        for host, speed in ((fast, 1.25), (slow, 0.5), (world.here, 1)):
            began = world.now()
            assert await host.run(nap, 10) == pytest.approx((10, 10, 10))
            assert world.now() - began == pytest.approx(10 / speed, abs=0.001)
        fast.set_clock()
        with trio.move_on_after(10) as patience:
            await fast.run(nap, 11)
        assert patience.cancelled_caught

    play(main)


def test_bandwidth_and_latency_take_their_time() -> None:
    async def main(world: World) -> None:
        world.host("server", echo_server)
        stream = await trio.open_tcp_stream("server", 7)
        began = world.now()
        await stream.send_all(bytes(50_000))
        got = 0
        while got < 50_000:
            got += len(await stream.receive_some())
        assert 0.7 <= world.now() - began < 0.8  # 0.1 s each way; the echo begins with the first piece of the 0.5 s

    play(main, conditions=LinkConditions(latency_s=(0.1, 0.1), bytes_per_s=100_000))


def test_lost_packets_are_sent_again_and_lost_datagrams_are_gone() -> None:
    async def main(world: World) -> None:
        server = world.host("server", echo_server)
        stream = await trio.open_tcp_stream("server", 7)
        for _ in range(30):
            await ask(stream)
        assert world.now() > 1
        heard = []

        async def listen() -> None:
            with trio.socket.socket(type=socket.SOCK_DGRAM) as sock:
                await sock.bind(("0.0.0.0", 9))
                while True:
                    heard.append(await sock.recv(10))

        server.add(listen)
        with trio.socket.socket(type=socket.SOCK_DGRAM) as sock:
            for number in range(100):
                await sock.sendto(b"%d" % number, ("server", 9))
            await trio.sleep(1)
        assert 50 < len(set(heard)) < 100 < len(heard) + 50
        assert len(heard) > len(set(heard))
        assert heard != sorted(heard, key=int)

    play(main, conditions=LinkConditions(loss=0.3, duplicate=0.3))


def test_a_partition_cuts_between_its_sides_only() -> None:
    async def main(world: World) -> None:
        for name in "abc":
            world.host(name, echo_server)

        async def reaches(source: str, target: str) -> bool:
            async def dial() -> bool:
                with trio.move_on_after(1):
                    await ask(await trio.open_tcp_stream(target, 7))
                    return True
                return False

            return await world.net.hosts[source].run(dial)

        world.net.partition(["a"], ["b", "c"])
        pairs = [source + target for source in "abc" for target in "abc" if await reaches(source, target)]
        assert pairs == ["aa", "bb", "bc", "cb", "cc"]
        assert await reaches("test", "a")
        world.net.rejoin("a")
        assert await reaches("a", "b")

    play(main)


@pytest.mark.medium
def test_random_faults_are_a_matter_of_the_seed() -> None:
    async def main(world: World) -> None:
        for name in "abc":
            world.host(name, echo_server)
        await world.inject_faults(100, every_s=1, lasts_s=1)
        for name in "abc":  # all have ended
            await ask(await trio.open_tcp_stream(name, 7))
            assert await world.net.hosts[name].run(trio.to_thread.run_sync, time.time) == pytest.approx(time.time())

    one, same, other = (play(main, seed=seed) for seed in (1, 1, 2))
    assert one._story == same._story != other._story
    told = "\n".join(text for _, text in one._story + other._story)
    for what in ("crashes", "is killed", "is paused", "clock of", "loses a tenth", "takes up to", "cut: a"):
        assert what in told


def test_packets_obey_a_test_that_replaces_reaches(monkeypatch: pytest.MonkeyPatch) -> None:
    async def main(world: World) -> None:
        server = world.host("a", echo_server)
        monkeypatch.setattr(world.net, "reaches", lambda source, target: target is not server)
        with pytest.raises(trio.TooSlowError), trio.fail_after(1):
            await ask(await trio.open_tcp_stream("a", 7))

    play(main)


@pytest.mark.parametrize("overlap", [False, True])
def test_a_short_call_gets_a_fault_with_every_seed(overlap) -> None:
    async def main(world: World) -> None:
        world.host("a")
        await world.inject_faults(0.5, overlap=overlap)

    assert all(play(main, seed).faults for seed in range(5))


def test_a_seed_whose_first_fault_comes_late_gets_only_a_remark() -> None:
    async def main(world: World) -> None:
        world.host("a")
        with trio.move_on_after(6):
            await world.inject_faults(60)

    remarks = {remark for seed in range(12) for remark in play(main, seed)._remarks_on_faults()}
    assert remarks == {"`inject_faults` has ended before the first fault of this seed"}
