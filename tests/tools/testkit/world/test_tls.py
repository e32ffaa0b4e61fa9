"""TLS in a simulated network: OpenSSL draws its own random numbers, and a seed plays the same nevertheless."""

from __future__ import annotations

import os
import ssl
import subprocess
import sys
from pathlib import Path

import httpx
import pytest
import trio
import trustme

from shardkv.tools.testkit.world import LinkConditions, World
from tests.support.hosts import serve_http


def make_certificates(folder: Path) -> None:
    """For the host "server". The signatures of such a key differ in length from time to time."""
    authority = trustme.CA()
    authority.cert_pem.write_to_path(folder / "authority.pem")
    authority.issue_cert("server").private_key_and_cert_chain_pem.write_to_path(folder / "server.pem")


def play(seed: int, folder: Path) -> World:
    """Some requests by HTTPS, new connections and old ones."""
    serving = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    serving.load_cert_chain(folder / "server.pem")
    trusting = ssl.create_default_context(cafile=str(folder / "authority.pem"))

    async def serve() -> None:
        await trio.serve_ssl_over_tcp(serve_http, 443, serving, https_compatible=True)  # type: ignore[arg-type]

    async def main() -> None:
        server = world.host("server", serve)
        for _ in range(5):
            async with httpx.AsyncClient(verify=trusting, base_url="https://server", timeout=5) as client:
                for _ in range(3):
                    assert (await client.get("/a")).text == "you asked for /a"
        server.restart()

    world = World(seed, conditions=LinkConditions(bytes_per_s=100_000, loss=0.05))
    world.run(main)
    return world


@pytest.mark.slow
def test_encrypted_requests_play_the_same_each_time(tmp_path: Path) -> None:
    make_certificates(tmp_path)
    program = "import sys; from pathlib import Path; from tests.tools.testkit.world.test_tls import play\n"
    program += "print(*(play(seed, Path(sys.argv[1]))._trace.hexdigest() for seed in range(1, 5)))"
    found = {
        subprocess.run(
            [sys.executable, "-c", program, str(tmp_path)],
            env={**os.environ, "PYTHONHASHSEED": hash_seed},
            stdout=subprocess.PIPE,
            text=True,
            check=True,
        ).stdout
        for hash_seed in "12"
    }
    assert len(found) == 1
    assert len(set(found.pop().split())) == 4
