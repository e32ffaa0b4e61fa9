"""What one connection's frames go through on their way, in virtual time."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from random import Random

import pytest
import trio
import trio.testing

from shardkv.raftlog.net.access import NONCE_BYTES
from shardkv.raftlog.net.frames import Deframer, FrameError, HandshakeStatus, Welcome, encode_frame
from shardkv.tools.proxy import CUT, PERFECT, Conditions, HandshakeFramesPerSide, OneWayFrameFlow, ProxyLink

HELLO = b"hello"


class Line:
    """A connection over a link: `write` at one end, `read` at the other."""

    def __init__(self, conditions: Conditions = PERFECT, seed: int = 1, answer: bytes = b"") -> None:
        self.link = ProxyLink(Random(seed), conditions)
        self.near, source = trio.testing.memory_stream_one_way_pair()
        target, self.far = trio.testing.memory_stream_one_way_pair()
        handshake = HandshakeFramesPerSide()
        handshake.observe_server_frame(answer)
        self.flow = OneWayFrameFlow(self.link, source, target, handshake)
        self._deframer = Deframer()
        self._read: list[bytes] = []

    async def write(self, *bodies: bytes) -> None:
        await self.near.send_all(b"".join(map(encode_frame, bodies)))

    async def read(self, count: int) -> list[bytes]:
        while len(self._read) < count:
            self._read += self._deframer.feed(bytes(await self.far.receive_some()))
        bodies, self._read = self._read[:count], self._read[count:]
        return bodies


def play(line: Line, body: Callable[[], Awaitable[None]]) -> None:
    async def main() -> None:
        with trio.fail_after(3600):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(line.flow.run)
                await body()
                nursery.cancel_scope.cancel()

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))


def numbered(count: int) -> list[bytes]:
    return [b"%d" % number for number in range(count)]


def test_frames_arrive_in_their_order_however_the_bytes_are_cut() -> None:
    line = Line()

    async def body() -> None:
        for byte in b"".join(map(encode_frame, [HELLO, *numbered(20)])):
            await line.near.send_all(bytes([byte]))
        assert await line.read(21) == [HELLO, *numbered(20)]
        assert (line.link.passed, line.link.dropped) == (21, 0)

    play(line, body)


def test_the_proof_of_a_handshake_is_not_lost_either() -> None:
    """Otherwise one connection in ten would take seconds on the unreliable network."""
    welcome = Welcome(HandshakeStatus.PROVE, nonce=bytes(NONCE_BYTES), proof=bytes(32)).encode()
    line = Line(Conditions(loss=1.0), answer=welcome[4:])

    async def body() -> None:
        await line.write(HELLO, b"proof", b"a request")
        assert await line.read(2) == [HELLO, b"proof"]
        assert (line.link.passed, line.link.dropped) == (2, 1)

    play(line, body)


def test_a_delay_holds_each_frame_for_its_time_and_keeps_the_order() -> None:
    line = Line(Conditions(delay_s=(0.1, 0.3)))

    async def body() -> None:
        begun = trio.current_time()
        await line.write(HELLO, *numbered(50))
        assert await line.read(1) == [HELLO]
        assert trio.current_time() - begun >= 0.1
        assert await line.read(50) == numbered(50)
        assert 0.2 < trio.current_time() - begun <= 0.301

    play(line, body)


def test_on_a_link_with_a_bandwidth_a_long_frame_arrives_piece_by_piece_and_others_wait_behind_it() -> None:
    line = Line(Conditions(bytes_per_s=100_000))

    async def body() -> None:
        begun = trio.current_time()
        await line.write(bytes(300_000), b"small")
        await trio.sleep(1)
        assert line.link.passed == 0 and line.link.passed_bytes == pytest.approx(100_000, rel=0.1)
        assert await line.read(2) == [bytes(300_000), b"small"]
        assert trio.current_time() - begun == pytest.approx(3, abs=0.05)

    play(line, body)
    with pytest.raises(ValueError, match="above 0"):
        Conditions(bytes_per_s=0)


def test_a_connection_that_swallows_passes_nothing_more_and_stays_open() -> None:
    line = Line()

    async def body() -> None:
        await line.write(HELLO)
        assert await line.read(1) == [HELLO]
        line.link.swallows += 1
        await line.write(b"lost")
        with pytest.raises(trio.TooSlowError), trio.fail_after(100):
            await line.read(1)

    play(line, body)


def test_where_frames_may_overtake_some_do_and_none_is_lost() -> None:
    line = Line(Conditions(delay_s=(0.0, 1.0), reordered=True))

    async def body() -> None:
        await line.write(HELLO)
        assert await line.read(1) == [HELLO]
        await line.write(*numbered(50))
        found = await line.read(50)
        assert found != numbered(50) and sorted(found) == sorted(numbered(50))

    play(line, body)


def test_loss_takes_whole_frames_the_same_ones_from_the_same_seed_and_never_the_handshake() -> None:
    found = []
    for seed in (1, 1, 2):
        line = Line(Conditions(loss=0.5), seed)
        got: list[bytes] = []

        async def body(line: Line = line, got: list[bytes] = got) -> None:
            await line.write(HELLO, *numbered(100))
            while line.link.passed + line.link.dropped < 101:
                await trio.testing.wait_all_tasks_blocked()
            got += await line.read(line.link.passed)

        play(line, body)
        found.append(got)
        assert 25 < line.link.dropped < 75
    assert found[0] == found[1] != found[2]
    assert all(got[0] == HELLO for got in found)


def test_a_cut_drops_what_comes_and_what_is_on_its_way_and_the_connection_goes_on_after_it() -> None:
    line = Line(Conditions(delay_s=(1.0, 1.0)))

    async def body() -> None:
        await line.write(HELLO)
        assert await line.read(1) == [HELLO]
        await line.write(b"on its way")
        await trio.testing.wait_all_tasks_blocked()
        line.link.set(CUT)
        await line.write(b"into the void")
        with trio.move_on_after(5):
            await line.read(1)
        assert line.link.dropped == 2
        line.link.set(PERFECT)
        await line.write(b"after it")
        assert await line.read(1) == [b"after it"]

    play(line, body)


def test_a_handshake_waits_until_the_cut_is_over() -> None:
    line = Line(CUT)

    async def body() -> None:
        await line.write(HELLO, b"first")
        await trio.testing.wait_all_tasks_blocked()
        assert (line.link.passed, line.link.dropped) == (0, 0)
        line.link.set(PERFECT)
        assert await line.read(2) == [HELLO, b"first"]

    play(line, body)


@pytest.mark.medium
def test_a_way_that_is_slow_is_not_read_from_without_end() -> None:
    line = Line(Conditions(delay_s=(60.0, 60.0)))
    large = bytes(1 << 20)

    async def body() -> None:
        await line.write(HELLO)
        with trio.move_on_after(30):
            for _ in range(64):
                await line.write(large)
                await trio.testing.wait_all_tasks_blocked()
        assert 16 << 20 < line.flow.size_bytes < 20 << 20
        assert await line.read(1) == [HELLO]

    play(line, body)


def test_bytes_of_another_protocol_end_the_connection() -> None:
    line = Line()

    async def main() -> None:
        await line.near.send_all(b"GET / HTTP/1.1\r\n\r\n")
        with pytest.raises(ExceptionGroup) as caught:
            await line.flow.run()
        assert caught.group_contains(FrameError)

    trio.run(main)


@pytest.mark.parametrize(
    "wrong", [{"loss": 1.5}, {"loss": -0.1}, {"delay_s": (2.0, 1.0)}, {"delay_s": (-1.0, 1.0)}, {"delay_s": (0, 1e999)}]
)
def test_impossible_conditions_are_refused(wrong: dict[str, object]) -> None:
    with pytest.raises(ValueError, match=next(iter(wrong))):
        Conditions(**wrong)  # type: ignore[arg-type]
