"""What several tests of `inspect` do: call the command, read a peer's records, change one."""

from __future__ import annotations

import io
import json
import re
import sys
import zlib
from base64 import urlsafe_b64decode
from collections.abc import Callable, Iterator
from contextlib import contextmanager, redirect_stdout
from functools import cache, partial
from pathlib import Path

from click.testing import CliRunner

from shardkv.machine.group_machine import GroupMachine
from shardkv.raftlog.storage import SlotEngine
from shardkv.store.lmdb_engine import LmdbEngine
from shardkv.tools.cli.inspect.commands import inspect
from shardkv.tools.common.failure import warn
from shardkv.tools.inspect import verbs
from shardkv.tools.inspect.cluster import reader_client
from shardkv.tools.inspect.cluster.group_history import GroupHistory
from shardkv.tools.inspect.disk.peer_directory import open_peer
from shardkv.tools.inspect.messages.commit_proof import CommitProof
from tests.tools.inspect.modelled_peer import TABLES


def run(*arguments: object) -> tuple[int, str, str]:
    """`shardkv inspect` with these arguments: exit code, standard output, standard error."""
    found = CliRunner().invoke(inspect, [str(a) for a in arguments])
    assert found.exception is None or isinstance(found.exception, SystemExit), found.exception
    return found.exit_code, found.stdout, found.stderr


def all_records(directory: Path) -> dict[tuple[str, str], list[tuple[bytes, bytes]]]:
    """Every record of every table."""
    found = {}
    with open_peer(directory) as peer:
        for kind, engine in peer.engines.items():
            assert isinstance(engine, LmdbEngine)
            with engine.read() as txn:
                for table in engine.tables:
                    found[kind, table] = list(txn.scan(table))
    return found


def tamper_with_row(directory: Path, table: str, nth: int, flip: bool = True) -> bytes:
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


def commitment_of(places: list[Path], cluster: str, gid: int) -> CommitProof:
    return GroupHistory(cluster, gid, {str(place): place for place in places}).commitment()


def _answer(verb: str, options: str, *places: str) -> str:
    with redirect_stdout(io.StringIO()) as out:
        verbs.answer_query(verb, json.loads(options), list(places))
    return out.getvalue()


def _ask_in_process(answer: Callable[..., str], verb: str, /, *places: object, **options: object) -> Iterator[dict]:
    if "group_at" in (verb, *options.get("questions", ())):  # it also writes rows to a file, so it must always run
        answer = _answer
    cut_off = ""
    for row in map(json.loads, answer(verb, json.dumps(options), *map(str, places)).splitlines()):
        if "error" in row:
            raise reader_client.Unreadable(places[0], row["error"], row["exit"])
        if warning := row.pop("warning", ""):
            warn(warning)
        cut_off = row.pop("cut_off", cut_off)
        yield row
    if cut_off:
        raise reader_client.Unreadable(places[0], cut_off)


@contextmanager
def read_in_process(*, unchanging: bool = False) -> Iterator[None]:
    """Undamaged disks need no process for each question. `unchanging` disks are asked each question only once."""

    def swap(old: object, new: object) -> None:
        for name, module in list(sys.modules.items()):
            if name.startswith("shardkv.tools.") and vars(module).get("ask") is old:
                module.ask = new

    ask = partial(_ask_in_process, cache(_answer) if unchanging else _answer)
    swap(real := reader_client.ask, ask)
    try:
        yield
    finally:
        swap(ask, real)  # also in modules that were loaded meanwhile
