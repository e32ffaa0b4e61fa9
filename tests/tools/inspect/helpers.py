"""What several tests of `inspect` do: call the command, read a peer's records, change one."""

from __future__ import annotations

import json
import re
import zlib
from base64 import urlsafe_b64decode
from pathlib import Path

from click.testing import CliRunner

from shardkv.machine.group_machine import GroupMachine
from shardkv.raftlog.storage import SlotEngine
from shardkv.store.lmdb_engine import LmdbEngine
from shardkv.tools.cli.inspect.commands import inspect
from shardkv.tools.inspect.read.directory import open_peer
from tests.tools.inspect.played_peer import TABLES


def run(*arguments: object) -> tuple[int, str, str]:
    """`shardkv inspect` with these arguments: exit code, standard output, standard error."""
    found = CliRunner().invoke(inspect, [str(a) for a in arguments])
    assert found.exception is None or isinstance(found.exception, SystemExit), found.exception
    return found.exit_code, found.stdout, found.stderr


def contents(directory: Path) -> dict[tuple[str, str], list[tuple[bytes, bytes]]]:
    """Every record of every table."""
    found = {}
    with open_peer(directory) as peer:
        for kind, engine in peer.engines.items():
            assert isinstance(engine, LmdbEngine)
            with engine.read() as txn:
                for table in engine.tables:
                    found[kind, table] = list(txn.scan(table))
    return found


def change(directory: Path, table: str, nth: int, flip: bool = True) -> bytes:
    """Another payload for a row of the state, or none, with a valid checksum; its key."""
    state = LmdbEngine.open(directory / "state", TABLES, None)
    live = SlotEngine(state, GroupMachine().tables, 0)
    with live.write() as txn:
        key, payload = list(txn.scan(table))[nth]
        if flip:
            txn.put(table, key, payload[:-1] + bytes([payload[-1] ^ 1]))
        else:
            txn.delete(table, key)
    state.close()
    return key[10:]


def browser_data(page: Path) -> list:
    """What the log browser of a page unpacks."""
    return json.loads(zlib.decompress(urlsafe_b64decode(re.search(r'id="packed".*?>(.*?)<', page.read_text())[1])))
