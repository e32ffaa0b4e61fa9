"""Forge what is on a peer's disk, for the tests of `inspect`."""

from __future__ import annotations

import json
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from typing import Any

from shardkv.config import ShardConfig
from shardkv.ctrler.config_store import CURRENT_CONFIG_KEY, NEXT_CHANGE_KEY, Change, pack_change, pack_config
from shardkv.raftlog.storage import LOG_TABLES, read_hard_state, write_hard_state
from shardkv.store.lmdb_engine import LmdbEngine
from shardkv.tools.inspect.verdict.run_checks import judge
from shardkv.wire.protocol import Command, Put
from tests.tools.inspect.peer_builder import NOON_MS, PeerBuilder, commands, noop

LOG = [noop(2, 2, 0), *commands(3, 9, 2)]


def write_peers(folder: Path, *peers: PeerBuilder) -> list[Path]:
    return [peer.write(folder) for peer in peers]


def fault_findings(*paths: Path) -> list[tuple[str, tuple[str, ...]]]:
    return [(found.kind, found.suspects) for found in judge(paths).findings if found.severity == "fault"]


def set_hard_state(directory: Path, **fields: Any) -> None:
    with closing(LmdbEngine.open(directory / "log", LOG_TABLES, None)) as log, log.write() as txn:
        write_hard_state(txn, replace(read_hard_state(txn), **fields))


def write_event_log(folder: Path, name: str, *lines: dict[str, Any] | str) -> None:
    (folder / "logs").mkdir(exist_ok=True)
    texts = (line if isinstance(line, str) else json.dumps({"time": NOON_MS + 50, **line}) for line in lines)
    (folder / "logs" / f"{name}.jsonl").write_text("\n".join(texts))


def start_event(ms: int, boot: int, term: int = 2, mode: str = "voter") -> dict[str, Any]:
    return {"time": NOON_MS + ms, "event": "recovered", "boot": boot, "term": term, "mode": mode}


FIRST = ShardConfig.initial(4).join({1: ["server-1-0"]})
SECOND = FIRST.join({2: ["server-2-0"]})


def put_next_config(config: ShardConfig, version: int, request: bytes = b"") -> Command:
    return Put(NEXT_CHANGE_KEY.encode(), pack_change(Change(config, request)), version)


def put_current_config(config: ShardConfig, version: int) -> Command:
    return Put(CURRENT_CONFIG_KEY.encode(), pack_config(config), version)
