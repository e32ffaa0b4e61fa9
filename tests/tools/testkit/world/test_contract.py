"""Simulated sockets behave as real ones: each test here runs on the loopback of this machine and on a simulated
host."""

from __future__ import annotations

import errno
import os
import socket
import struct
from collections.abc import Awaitable, Callable

import pytest
import trio

from shardkv.tools.testkit.world import World

Run = Callable[[Callable[[], Awaitable[None]]], None]


@pytest.fixture(params=["real", "simulated"])
def run(request: pytest.FixtureRequest) -> Run:
    """Runs an async function on real or on simulated sockets."""
    return trio.run if request.param == "real" else World().run


async def connected() -> tuple[trio.SocketStream, trio.SocketStream]:
    """Both sides of a new connection: who connected, and who accepted."""
    (listener,) = await trio.open_tcp_listeners(0, host="127.0.0.1")
    async with listener:
        ours = await trio.open_tcp_stream("127.0.0.1", listener.socket.getsockname()[1])
        return ours, await listener.accept()


def test_both_sides_know_each_others_addresses(run: Run) -> None:
    async def main() -> None:
        ours, theirs = await connected()
        async with ours, theirs:
            assert ours.socket.getpeername() == theirs.socket.getsockname()
            assert ours.socket.getsockname() == theirs.socket.getpeername()
            assert ours.socket.getsockname()[0] == "127.0.0.1"
            assert (ours.socket.family, ours.socket.type) == (socket.AF_INET, socket.SOCK_STREAM)

    run(main)


def test_data_arrives_whole_and_in_order(run: Run) -> None:
    async def main() -> None:
        ours, theirs = await connected()
        sent = bytes(range(256)) * 8192  # 2 MiB, more than any buffer

        async def send() -> None:
            await ours.send_all(sent)
            await ours.send_eof()

        got = bytearray()
        async with ours, theirs, trio.open_nursery() as nursery:
            nursery.start_soon(send)
            async for part in theirs:
                got += part
        assert got == sent

    run(main)


def test_after_the_end_of_one_side_the_other_can_still_write(run: Run) -> None:
    async def main() -> None:
        ours, theirs = await connected()
        async with ours, theirs:
            await ours.send_all(b"question")
            await ours.send_eof()
            assert await theirs.receive_some() == b"question"
            assert await theirs.receive_some() == b""
            await theirs.send_all(b"answer")
            assert await ours.receive_some() == b"answer"
            with pytest.raises(trio.ClosedResourceError):
                await ours.send_all(b"more")

    run(main)


def test_a_port_where_nobody_listens_refuses(run: Run) -> None:
    async def main() -> None:
        sock = trio.socket.socket()
        await sock.bind(("127.0.0.1", 0))
        other = trio.socket.socket()
        with pytest.raises(ConnectionRefusedError):
            await other.connect(sock.getsockname())
        sock.close()
        other.close()

    run(main)


def test_closing_with_unread_data_resets_the_connection(run: Run) -> None:
    async def main() -> None:
        ours, theirs = await connected()
        async with ours, theirs:
            await ours.send_all(b"never read")
            await trio.lowlevel.wait_readable(theirs.socket)
            await theirs.aclose()
            with pytest.raises(trio.BrokenResourceError) as caught:
                await ours.receive_some()
            assert isinstance(caught.value.__cause__, ConnectionResetError)
            assert await ours.receive_some() == b""
            with pytest.raises(trio.BrokenResourceError) as caught:
                await ours.send_all(b"more")
            assert isinstance(caught.value.__cause__, BrokenPipeError)

    run(main)


def test_closing_with_a_linger_time_of_0_resets_the_connection(run: Run) -> None:
    async def main() -> None:
        ours, theirs = await connected()
        async with ours:
            theirs.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            await theirs.aclose()
            with pytest.raises(trio.BrokenResourceError) as caught:
                await ours.receive_some()
            assert isinstance(caught.value.__cause__, ConnectionResetError)

    run(main)


def test_writing_to_a_closed_connection_fails_at_the_second_try(run: Run) -> None:
    async def main() -> None:
        ours, theirs = await connected()
        async with ours:
            await theirs.aclose()
            assert await ours.receive_some() == b""
            await ours.send_all(b"the first one is answered with a reset")
            with pytest.raises(trio.BrokenResourceError):
                while True:
                    await ours.send_all(b"x")
                    await trio.sleep(0.001)

    run(main)


def test_who_does_not_read_stops_the_writer(run: Run) -> None:
    async def main() -> None:
        ours, theirs = await connected()
        sent = 0
        async with ours, theirs:
            with trio.move_on_after(0.5):
                while True:
                    sent += await ours.socket.send(bytes(100_000))
            assert sent >= 100_000
            await theirs.send_all(b"the other direction is free")
            assert await ours.receive_some() == b"the other direction is free"
            await ours.send_eof()
            assert sum([len(part) async for part in theirs]) == sent

    run(main)


def test_reads_and_peeks_take_what_they_ask_for(run: Run) -> None:
    async def main() -> None:
        ours, theirs = await connected()
        async with ours, theirs:
            await ours.send_all(b"abcdef")
            await trio.lowlevel.wait_readable(theirs.socket)
            assert theirs.socket.is_readable()
            assert await theirs.socket.recv(6, socket.MSG_PEEK) == b"abcdef"
            assert await theirs.socket.recv(2) == b"ab"
            buffer = bytearray(8)
            assert await theirs.socket.recv_into(buffer) == 4
            assert buffer[:4] == b"cdef"
            assert not theirs.socket.is_readable()

    run(main)


def test_a_cancelled_read_loses_nothing(run: Run) -> None:
    async def main() -> None:
        ours, theirs = await connected()
        async with ours, theirs:
            with trio.move_on_after(0.01) as scope:
                await theirs.receive_some()
            assert scope.cancelled_caught
            await ours.send_all(b"late")
            assert await theirs.receive_some() == b"late"

    run(main)


def test_two_tasks_cannot_read_at_the_same_time(run: Run) -> None:
    async def main() -> None:
        ours, theirs = await connected()
        async with ours, theirs:
            with pytest.raises(ExceptionGroup) as caught:
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(theirs.receive_some)
                    nursery.start_soon(theirs.receive_some)
            assert caught.group_contains(trio.BusyResourceError)

    run(main)


def test_closing_wakes_the_task_that_reads(run: Run) -> None:
    async def main() -> None:
        ours, theirs = await connected()
        async with ours, theirs:

            async def read() -> None:
                with pytest.raises(trio.ClosedResourceError):
                    await theirs.receive_some()

            async with trio.open_nursery() as nursery:
                nursery.start_soon(read)
                await trio.testing.wait_all_tasks_blocked()
                await theirs.aclose()
            with pytest.raises(trio.ClosedResourceError):
                await theirs.receive_some()
            assert theirs.socket.fileno() == -1

    run(main)


def test_a_port_can_be_had_once(run: Run) -> None:
    async def main() -> None:
        (listener,) = await trio.open_tcp_listeners(0, host="127.0.0.1")
        port = listener.socket.getsockname()[1]
        with pytest.raises(OSError) as caught:
            await trio.open_tcp_listeners(port, host="127.0.0.1")
        assert caught.value.errno == errno.EADDRINUSE
        await listener.aclose()
        (again,) = await trio.open_tcp_listeners(port, host="127.0.0.1")
        await again.aclose()

    run(main)


def test_a_port_stays_busy_after_the_server_has_closed_a_connection(run: Run) -> None:
    async def main() -> None:
        ours, theirs = await connected()
        port = theirs.socket.getsockname()[1]
        await theirs.aclose()
        assert await ours.receive_some() == b""
        await ours.aclose()
        sock = trio.socket.socket()
        with pytest.raises(OSError) as caught:
            await sock.bind(("127.0.0.1", port))
        assert caught.value.errno == errno.EADDRINUSE
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        await sock.bind(("127.0.0.1", port))
        sock.close()

    run(main)


def test_the_states_that_programs_ask_for(run: Run) -> None:
    async def main() -> None:
        sock = trio.socket.socket()
        for wrong in (sock.getpeername, lambda: sock.shutdown(socket.SHUT_WR)):
            with pytest.raises(OSError) as caught:
                wrong()
            assert caught.value.errno == errno.ENOTCONN
        assert sock.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN) == 0
        await sock.bind(("127.0.0.1", 0))
        sock.listen()
        assert sock.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN) == 1
        assert sock.getsockopt(socket.SOL_SOCKET, socket.SO_TYPE) == socket.SOCK_STREAM
        sock.close()
        with pytest.raises(OSError) as caught:
            sock.getsockname()
        assert caught.value.errno == errno.EBADF

    run(main)


def test_a_listener_for_both_kinds_of_addresses(run: Run) -> None:
    async def main() -> None:
        sock = trio.socket.socket(socket.AF_INET6)
        sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0)
        await sock.bind(("::", 0))
        sock.listen()
        port = sock.getsockname()[1]
        for host, seen_as in (("127.0.0.1", "::ffff:127.0.0.1"), ("::1", "::1")):
            async with await trio.open_tcp_stream(host, port):
                accepted, address = await sock.accept()
                assert address[0] == accepted.getpeername()[0] == seen_as
                accepted.close()
        sock.close()

    run(main)


def test_datagrams_keep_their_borders(run: Run) -> None:
    async def main() -> None:
        one, two = (trio.socket.socket(type=socket.SOCK_DGRAM) for _ in range(2))
        await two.bind(("127.0.0.1", 0))
        await one.sendto(b"first", two.getsockname())
        await one.sendto(b"second", two.getsockname())
        got = [await two.recvfrom(100), await two.recvfrom(3)]
        assert sorted(data for data, _ in got)[0] in (b"first", b"fir")
        assert got[0][1] == got[1][1] == ("127.0.0.1", one.getsockname()[1])
        await two.sendto(b"answer", got[0][1])
        await one.connect(two.getsockname())
        assert await one.recv(100) == b"answer"
        with pytest.raises(OSError) as caught:
            await one.send(bytes(70_000))
        assert caught.value.errno == errno.EMSGSIZE
        two.close()
        with pytest.raises(ConnectionRefusedError):
            while True:
                await one.send(b"nobody there")
                await trio.sleep(0.001)
        one.close()

    run(main)


def test_a_descriptor_can_be_written_to(run: Run) -> None:
    async def main() -> None:
        ours, theirs = await connected()
        async with ours, theirs:
            assert os.write(ours.socket.fileno(), b"past Trio") == 9
            assert await theirs.receive_some() == b"past Trio"
            with pytest.raises(BlockingIOError):
                os.read(ours.socket.fileno(), 1)

    run(main)


def test_a_pair_of_sockets(run: Run) -> None:
    async def main() -> None:
        one, two = trio.socket.socketpair()
        await one.send(b"hello")
        assert await two.recv(10) == b"hello"
        one.close()
        assert await two.recv(10) == b""
        two.close()

    run(main)


@pytest.mark.parametrize("kind", [socket.SOCK_STREAM, socket.SOCK_DGRAM])
def test_a_pair_keeps_the_order_and_the_borders_of_its_kind(run: Run, kind: int) -> None:
    async def main() -> None:
        one, two = trio.socket.socketpair(type=kind)
        with one, two:
            parts = [b"%d" % number for number in range(9)]
            for part in parts:
                await one.send(part)
            wanted = parts if kind == socket.SOCK_DGRAM else [b"".join(parts)]
            assert [await two.recv(100) for _ in wanted] == wanted

    run(main)


def test_a_pair_knows_everything_at_once(run: Run) -> None:
    async def main() -> None:
        one, two = socket.socketpair()
        with one, two:
            one.sendall(b"wake up")
            assert two.recv(10) == b"wake up"
            two.close()
            with pytest.raises(BrokenPipeError):
                one.send(b"again")

    run(main)


def test_a_call_that_fails_at_once_lets_other_tasks_run(run: Run) -> None:
    async def main() -> None:
        with trio.socket.socket() as sock, trio.testing.assert_checkpoints(), pytest.raises(BrokenPipeError):
            await sock.send(b"not connected")

    run(main)


def test_one_connection_more_than_the_backlog_may_wait(run: Run) -> None:
    async def main() -> None:
        with trio.socket.socket() as listener, trio.socket.socket() as one, trio.socket.socket() as two:
            await listener.bind(("127.0.0.1", 0))
            listener.listen(1)
            for sock in (one, two):
                await sock.connect(listener.getsockname())
            with trio.socket.socket() as third, trio.move_on_after(0.05) as scope:
                await third.connect(listener.getsockname())
            assert scope.cancelled_caught

    run(main)
