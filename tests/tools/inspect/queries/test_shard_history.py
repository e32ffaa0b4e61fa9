"""What one peer's past tells `inspect lost` about the writes to a shard."""

from __future__ import annotations

from pathlib import Path

import pytest

from shardkv.tools.inspect.queries.shard_history import shard_history
from shardkv.wire.protocol import Check, DeleteStep, Install, Transact
from shardkv.wire.shard_copy import EMPTY_SUMMARY
from tests.tools.inspect.peer_builder import PeerBuilder, command

UNLOCK = Transact((Check(b"lock", value=b"holder"),), (DeleteStep(b"lock"),))


@pytest.mark.parametrize("unlock", [UNLOCK, Transact((), (UNLOCK,))], ids=["plain", "nested"])
def test_a_delete_that_finds_no_key_is_reported(tmp_path: Path, unlock: Transact) -> None:
    log = [command(2, 2, Install(0, 1, EMPTY_SUMMARY)), command(3, 2, unlock)]
    rows = [row for page in shard_history(PeerBuilder(0, log, 3).write(tmp_path), 1) for row in page["batch"]]
    assert [row["spared"] for row in rows if "spared" in row] == [[b"lock".hex()]]
