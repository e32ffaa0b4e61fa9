"""Run `inspect undo`, and write to a simulated cluster in the ways that its log can and cannot tell apart."""

from __future__ import annotations

import json
from functools import partial
from pathlib import Path
from typing import NamedTuple

from shardkv.client.session import ClientSession
from shardkv.peer.server import GroupServer
from shardkv.raftlog.authors import OPERATOR_AUTHOR
from shardkv.tools.common.json_rows import ParsedRow, parse_row
from shardkv.tools.testkit.sim_cluster import group
from tests.tools.inspect.helpers import read_in_process, run
from tests.tools.inspect.write_scenarios import listed_runs

FILE = Path("undo.jsonl")
PATIENT = {"deadline_s": 300}


class Undone(NamedTuple):
    rows: list[ParsedRow]
    keys: dict[str, dict]
    end: dict

    @property
    def values(self) -> dict[str, bytes]:
        return {key.decode(): value for key, value, *_ in self.rows}

    def having(self, outcome: str) -> set[str]:
        return {key for key, row in self.keys.items() if row["outcome"] == outcome}


def undo_output(*arguments: object, code: int = 0) -> str:
    with read_in_process():
        found, out, error = run("undo", *arguments)
    assert found == code, out + error
    return out if code < 2 else error


def undone(*arguments: object, code: int = 0) -> Undone:
    FILE.unlink(missing_ok=True)
    *keys, end = map(json.loads, undo_output(*arguments, "--output", FILE, "--json", code=code).splitlines())
    assert end["complete"] == (code == 0)
    return Undone(list(map(parse_row, FILE.read_text().splitlines())), {row.get("key"): row for row in keys}, end)


def names(folder: Path) -> list[str]:
    return [one["run"] for one in listed_runs(folder)[0]]


async def show_life(cluster) -> None:
    """Give each group an entry that changes nothing. Otherwise the undo warns that an idle group may be old."""
    await cluster.client().delete_many([f"missing/{number}" for number in range(16)], check=True, **PATIENT)


class Tokens:
    """Makes the peers of a simulated cluster write tokens into their logs."""

    def __init__(self, monkeypatch) -> None:
        self._of_hosts: dict[bytes, bytes] = {}
        monkeypatch.setattr(group, "GroupServer", partial(GroupServer, authors=self))

    def get(self, host: bytes, default: bytes) -> bytes:
        """Return the token of a host. A peer asks this as it would ask a mapping."""
        return self._of_hosts.get(host, OPERATOR_AUTHOR)

    def client(self, cluster, token: int, way: str = "no session"):
        """Return a client with a "session", with "no session", or like one of the Redis "port"."""
        host = cluster._client_host()
        self._of_hosts[host.name.encode()] = bytes([token]) * 8
        kv = cluster.client(host, sessions=way != "no session")
        if way == "port":
            kv._session = ClientSession(kv._router.rng, shared=True)
        return kv
