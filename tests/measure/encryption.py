"""What TLS and tokens cost: `python -m tests.measure.encryption [ROUNDS]`.

Two clusters on this machine, one with everything encrypted, take turns. Each turn has puts and gets by one client, then by
64. A client's median milliseconds per call, and calls per second of the 64; the last column is the cost of TLS.

A real peer always wants a token. So the last lines compare two bare ports in this process, which answer at once: the
processor time of client and port together, for a call and for a new connection.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from contextlib import AsyncExitStack
from dataclasses import replace
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from time import perf_counter, thread_time

import trio

import shardkv
from shardkv.methods import METHODS
from shardkv.peer.calls import Gate
from shardkv.protocol import Method
from shardkv.raftlog.net.access import Access, Role, Token
from shardkv.raftlog.net.address import address_text
from shardkv.raftlog.net.base import Request
from shardkv.raftlog.net.tcp_client import TcpRpcClient
from shardkv.raftlog.net.tcp_server import TcpServer
from shardkv.tools.cluster.local import Layout, LocalCluster
from shardkv.tools.cluster.settings import certificate_files, new_token, write_manifest

LAYOUT = Layout(ctrl_peers=1, groups=1)
ROUNDS = 10
CALLS = 200
CLIENTS = 64
VALUE = b"v" * 128


async def one(kv: shardkv.Client, operation: str) -> float:
    """Median milliseconds of a call."""
    times = []
    for _ in range(CALLS):
        began = perf_counter()
        await (kv.put("key", VALUE) if operation == "put" else kv.get("key"))
        times.append(perf_counter() - began)
    return 1e3 * median(times)


async def many(kv: shardkv.Client, operation: str) -> float:
    """Calls per second of `CLIENTS` callers at the same time."""

    async def caller(number: int) -> None:
        for _ in range(CALLS // 4):
            await (kv.put(f"key {number}", VALUE) if operation == "put" else kv.get(f"key {number}"))

    began = perf_counter()
    async with trio.open_nursery() as nursery:
        for number in range(CLIENTS):
            nursery.start_soon(caller, number)
    return CLIENTS * (CALLS // 4) / (perf_counter() - began)


async def measure(folder: Path, rounds: int) -> None:
    """Start the clusters, measure, print the table, end them."""
    found: dict[str, dict[bool, list[float]]] = {}
    clusters = {encrypt: LocalCluster(folder / str(encrypt)) for encrypt in (False, True)}
    try:
        async with AsyncExitStack() as stack:
            clients = {}
            for encrypt, cluster in clusters.items():
                manifest = LAYOUT.local_manifest()
                manifest = replace(manifest, secret=new_token(encrypt), token=new_token(encrypt))
                cluster.folder.mkdir()
                for name, text in certificate_files(manifest.names()).items():
                    (cluster.folder / name).write_text(text)
                write_manifest(cluster.folder, manifest)
                await cluster.up(LAYOUT)
                assert manifest.token is not None
                clients[encrypt] = await stack.enter_async_context(
                    shardkv.connect(manifest.controllers, token=manifest.token.text)
                )
            for turn in range(rounds):
                for encrypt in (False, True) if turn % 2 else (True, False):
                    for operation in ("put", "get"):
                        for name, work in ((f"{operation}, ms", one), (f"{operation}s/s", many)):
                            times = found.setdefault(name, {False: [], True: []})
                            times[encrypt].append(await work(clients[encrypt], operation))
    finally:
        with trio.CancelScope(shield=True):
            for cluster in clusters.values():
                await cluster.kill_all()
    print(f"{'':8}{'plain':>9}{'TLS':>9}{'cost':>7}")
    for name, times in found.items():
        plain, tls = median(times[False]), median(times[True])
        cost = tls / plain - 1 if "ms" in name else plain / tls - 1
        print(f"{name:8}{plain:9.2f}{tls:9.2f}{cost:7.0%}")


async def bare_port(token: Token | None) -> tuple[float, float]:
    """Microseconds of processor time: the median of a call, and the first call with its handshake."""

    def answer(requests: Sequence[Request]) -> None:
        for request in requests:
            request.reply([0, VALUE, 1])

    access = None if token is None else Access({token.verifier: Role.READ})
    server = TcpServer(bytes(16), 1, 0, answer if token is None else Gate(answer, METHODS), access=access)
    times = []
    async with TcpRpcClient(token=token) as rpc, trio.open_nursery() as nursery:
        address = address_text(await nursery.start(server.serve, ("127.0.0.1", 0)))
        for _ in range(CALLS):
            began = thread_time()
            await rpc.call(address, int(Method.GET), [b"key"], gid=1, timeout_s=10)
            times.append(1e6 * (thread_time() - began))
        nursery.cancel_scope.cancel()
    return median(times), times[0]


async def measure_tokens(rounds: int) -> None:
    """Ports without and with a token take turns."""
    found: dict[bool, list[tuple[float, float]]] = {False: [], True: []}
    for turn in range(rounds):
        for proven in (False, True) if turn % 2 else (True, False):
            found[proven].append(await bare_port(new_token() if proven else None))
    print(f"\n{'':14}{'no token':>9}{'token':>9}{'cost':>7}")
    for column, name in enumerate(("call, us", "first call, us")):
        without, with_token = (median(row[column] for row in rows) for rows in found.values())
        print(f"{name:14}{without:9.0f}{with_token:9.0f}{with_token / without - 1:7.0%}")


def main() -> None:
    """Measure in a temporary directory."""
    if len(sys.argv) > 2 or not all(word.isdecimal() for word in sys.argv[1:]):
        sys.exit(__doc__)
    rounds = int(sys.argv[1]) if len(sys.argv) == 2 else ROUNDS
    with TemporaryDirectory() as folder:
        trio.run(measure, Path(folder), rounds)
    trio.run(measure_tokens, 4 * rounds)


if __name__ == "__main__":
    main()
