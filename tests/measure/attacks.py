"""What other clients notice of an attack: `python -m tests.measure.attacks [SECONDS [ATTACK ...]]`.

Each attack runs against the leader of a group of real processes, from a process of its own: a stranger, or a program
whose token allows it to write. Meanwhile another program reads and writes. For each attack: the 99th percentile of its
calls in milliseconds (the median and the worst of three rounds), how many calls failed, how much memory the leader took
more at most, how many requests it answered, and whether it still leads.
`python -m tests.measure.attacks ATTACK HOST:PORT` only attacks, until it is killed. The token is in SHARDKV_TOKEN.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Awaitable, Callable
from contextlib import suppress
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from time import perf_counter
from typing import NamedTuple

import trio

import shardkv
from shardkv.errors import KvError
from shardkv.protocol import Method, Put, encode_command
from shardkv.raftlog.codec import dumps
from shardkv.raftlog.net.access import Role, Token
from shardkv.raftlog.net.address import Address, parse_address
from shardkv.raftlog.net.base import RpcClient
from shardkv.raftlog.net.frames import MAX_FRAME_BYTES, Hello, Kind, encode_batch, encode_request, frame
from shardkv.raftlog.net.tcp_link import dial
from shardkv.tools.cluster import Layout, LocalCluster
from shardkv.tools.peer_calls import controller_client, network, peer_status
from shardkv.tools.settings import new_token

SECONDS = 4.0
ROUNDS = 3
START_S = 1.0
"""How long the attacker needs to start."""
BIG = 1 << 20
"""Bytes of the largest value."""
SLOW_S = 0.05
CONNECTIONS = 40
CALM_CLIENTS = 3
"""Without an attack a leader has at most so many clients: the controller, and this program."""


class Attacker:
    """Attacks one port of a group that has shard 0. `token` is that of a program that may write."""

    def __init__(self, address: Address, token: Token) -> None:
        self.address = address
        self.token = token

    async def user(self) -> trio.abc.Stream:
        """A connection that has proven its token."""
        stream, _ = await dial(self.address, Hello(Kind.CLIENT, gid=1), self.token)
        assert isinstance(stream, trio.SocketStream)
        return stream

    async def again(self, send: Callable[[trio.abc.Stream], Awaitable[None]], *, known: bool) -> None:
        """A connection after the other, for ever."""
        while True:
            with suppress(OSError, trio.BrokenResourceError):
                stream = await (self.user() if known else trio.open_tcp_stream(*self.address))
                async with stream:
                    await send(stream)
            await trio.sleep(0.001)

    async def flood(self, data: bytes, connections: int = 1) -> None:
        """Send the same requests for ever, and read what is answered."""

        async def send(stream: trio.abc.Stream) -> None:
            async def ask() -> None:
                with suppress(trio.BrokenResourceError):
                    while True:
                        await stream.send_all(data)

            async with trio.open_nursery() as nursery:
                nursery.start_soon(ask)
                with suppress(trio.BrokenResourceError):
                    while await stream.receive_some(BIG):
                        pass
                nursery.cancel_scope.cancel()

        async with trio.open_nursery() as nursery:
            for _ in range(connections):
                nursery.start_soon(lambda: self.again(send, known=True))

    async def nonsense(self) -> None:
        """A stranger: random bytes."""

        async def send(stream: trio.abc.Stream) -> None:
            await stream.send_all(os.urandom(4096))
            await stream.receive_some(100)

        await self.again(send, known=False)

    async def silence(self) -> None:
        """A stranger: a thousand connections that never say who they are."""

        async def send(stream: trio.abc.Stream) -> None:
            await stream.receive_some(1)

        async with trio.open_nursery() as nursery:
            for _ in range(1000):
                nursery.start_soon(lambda: self.again(send, known=False))

    async def empty_arrays(self) -> None:
        """A program: frames of 8 MiB full of empty arrays."""
        bomb = frame(b"\x9a" + (MAX_FRAME_BYTES - 64).to_bytes(4, "big") + b"\x80" * (MAX_FRAME_BYTES - 64))

        async def send(stream: trio.abc.Stream) -> None:
            await stream.send_all(bomb)
            await stream.receive_some(100)

        await self.again(send, known=True)

    async def half_requests(self) -> None:
        """A program: forty requests of 8 MiB of which the last byte never comes."""

        async def send(stream: trio.abc.Stream) -> None:
            await stream.send_all(MAX_FRAME_BYTES.to_bytes(4, "big") + bytes(MAX_FRAME_BYTES - 1))
            await stream.receive_some(1)

        async with trio.open_nursery() as nursery:
            for _ in range(CONNECTIONS):
                nursery.start_soon(lambda: self.again(send, known=True))

    async def large_reads(self) -> None:
        """A program: thousands of gets of a megabyte, whose answers it does not read."""

        async def send(stream: trio.abc.Stream) -> None:
            await stream.send_all(4 * requests(Method.GET, [b"big"]))
            await trio.sleep_forever()

        await self.again(send, known=True)

    async def nested_arrays(self) -> None:
        """A program: requests with 60,000 empty arrays as arguments, on forty connections."""
        arrays = b"\x99" + (60_000).to_bytes(2, "big") + b"\x80" * 60_000
        await self.flood(frame(b"\x81\x83\x01" + dumps(int(Method.GET)) + arrays), CONNECTIONS)

    async def scans(self) -> None:
        """A program: thousands of scans at once."""
        await self.flood(requests(Method.SCAN, [0, b"", None, 10_000, BIG]))

    async def gets(self) -> None:
        """A program: thousands of gets at once, on forty connections."""
        await self.flood(requests(Method.GET, [b"small"]), CONNECTIONS)

    async def puts(self) -> None:
        """A program: thousands of puts at once, on forty connections."""
        await self.flood(requests(Method.WRITE, [0, 0, 0, 0, encode_command(Put(b"key", b"value", None))]), CONNECTIONS)

    async def one_writer(self) -> None:
        """For comparison, not an attack: a program that makes one put after another."""
        put = encode_request(1, Method.WRITE, [0, 0, 0, 0, encode_command(Put(b"key", b"value", None))])

        async def send(stream: trio.abc.Stream) -> None:
            await stream.send_all(*encode_batch([put]))
            while await stream.receive_some(BIG):
                await stream.send_all(*encode_batch([put]))

        await self.again(send, known=True)


ATTACKS = [
    "one_writer",
    "nonsense",
    "silence",
    "empty_arrays",
    "nested_arrays",
    "half_requests",
    "large_reads",
    "scans",
    "gets",
    "puts",
]


def requests(method: Method, args: list[object]) -> bytes:
    """The same request a thousand times, as frames."""
    return b"".join(encode_batch([encode_request(number, method, args) for number in range(1, 1001)]))


async def others(where: tuple[str, ...], token: str, seconds: float) -> tuple[float, int]:
    """The 99th percentile of another program's calls in milliseconds, and how many failed."""
    times: list[float] = []
    failed = 0
    until = perf_counter() + seconds
    async with shardkv.connect(where, token=token, deadline_s=5) as kv:
        while perf_counter() < until:
            began = perf_counter()
            try:
                await (kv.get("small") if len(times) % 2 else kv.put("small", b"value"))
            except KvError:
                failed += 1
            times.append(perf_counter() - began)
            await trio.sleep(0.005)
    return 1e3 * sorted(times)[int(0.99 * len(times))], failed


def memory_mib(pid: int) -> float:
    """What a process has in memory."""
    return int(Path(f"/proc/{pid}/statm").read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE") / (1 << 20)


async def attack_from_outside(name: str, address: str, token: Token) -> None:
    """Attack from another process, until this is cancelled."""
    words = [sys.executable, "-m", "tests.measure.attacks", name, address]
    await trio.run_process(words, env={**os.environ, "SHARDKV_TOKEN": token.text})


class Round(NamedTuple):
    """What was seen during one attack. `answered` counts the requests of all programs, per second."""

    p99_ms: float
    failed: int
    more_mib: float
    answered: float
    leads: bool


async def one_round(
    cluster: LocalCluster, rpc: RpcClient, name: str, tokens: tuple[Token, Token], seconds: float
) -> Round:
    """Attack the leader with the first token, while a program with the second one reads and writes."""
    leader = await cluster.leader(1)
    pid, address = cluster.process(leader).pid(), cluster.address(leader)
    assert pid is not None
    memory = [memory_mib(pid)]

    async def watch() -> None:
        while True:
            memory.append(memory_mib(pid))
            await trio.sleep(SLOW_S)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(watch)
        if name != "nobody":
            nursery.start_soon(attack_from_outside, name, address, tokens[0])
            await others(cluster.manifest.controllers, tokens[1].text, START_S)
        before = await peer_status(rpc, address, 10)
        p99_ms, failed = await others(cluster.manifest.controllers, tokens[1].text, seconds)
        after = await peer_status(rpc, address, 10)
        nursery.cancel_scope.cancel()
    assert before is not None and after is not None, "the leader does not answer"
    while (status := await peer_status(rpc, address, 10)) and status["port"]["clients"] > CALM_CLIENTS:
        await trio.sleep(0.2)  # the leader still works on what the attacker has sent
    await trio.sleep(0.5)
    answered = (after["port"]["answered"] - before["port"]["answered"]) / seconds
    return Round(p99_ms, failed, max(memory) - memory[0], answered, after["role"] == "leader")


def show(rounds: dict[str, list[Round]]) -> None:
    """A line for each attack."""
    calm_ms = median(one.p99_ms for one in rounds["nobody"])
    print(f"{'':16}{'p99 ms':>8}{'ratio':>7}{'worst':>7}{'failed':>8}{'MiB more':>10}{'answers/s':>11}  leads")
    for name, found in rounds.items():
        p99, failed, more, answered, leads = zip(*found, strict=True)
        times = f"{median(p99):8.1f}{median(p99) / calm_ms:7.1f}{max(p99):7.1f}"
        print(
            f"{name:16}{times}{sum(failed):8}{max(more):10.0f}{median(answered):11.0f}  {'yes' if all(leads) else 'no'}"
        )


async def measure(folder: Path, seconds: float, attacks: list[str]) -> None:
    """Start a cluster, attack it, print the table, end it."""
    cluster = LocalCluster(folder)
    try:
        await cluster.up(Layout(ctrl_peers=1, groups=1, shards=1))
        manifest = cluster.manifest
        program, other = new_token(), new_token()
        async with network(manifest.cluster, manifest.token) as rpc:
            controllers = controller_client(rpc, manifest.controllers)
            await controllers.grant("attacker", program, Role.WRITE)
            await controllers.grant("other", other, Role.WRITE)
            assert manifest.token is not None
            async with shardkv.connect(manifest.controllers, token=manifest.token.text) as kv:
                await kv.put("big", os.urandom(BIG - 1000))
                await kv.put_many({f"row {n}": b"value" for n in range(5000)})
            await trio.sleep(3)
            rounds: dict[str, list[Round]] = {name: [] for name in ("nobody", *attacks)}
            for _ in range(ROUNDS):
                for name, found in rounds.items():
                    found.append(await one_round(cluster, rpc, name, (program, other), seconds))
            show(rounds)
    finally:
        with trio.CancelScope(shield=True):
            await cluster.kill_all()


def main() -> None:
    """Measure in a temporary directory, or attack."""
    match sys.argv[1:]:
        case [name, address] if name in ATTACKS:
            attacker = Attacker(parse_address(address), Token.parse(os.environ["SHARDKV_TOKEN"]))
            trio.run(getattr(attacker, name))
        case [*seconds] if not seconds or (seconds[0].isdecimal() and set(seconds[1:]) <= set(ATTACKS)):
            with TemporaryDirectory() as folder:
                trio.run(measure, Path(folder), float(*seconds[:1]) or SECONDS, seconds[1:] or ATTACKS)
        case _:
            sys.exit(__doc__)


if __name__ == "__main__":
    main()
