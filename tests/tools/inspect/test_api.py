"""`shardkv.disks`: what it gives is what the model has, and nothing on a disk harms its caller."""

from __future__ import annotations

import dataclasses
import runpy
import shutil
from pathlib import Path

import pytest
import trio

import shardkv
from shardkv import disks
from shardkv.tools.cluster.fork_server import StartRequest
from shardkv.wire import protocol as p
from tests.support.disks import FIRST, SECOND, put_current_config, put_next_config
from tests.support.pages import ROOT
from tests.tools.inspect.modelled_peer import make_modelled_log
from tests.tools.inspect.peer_builder import PeerBuilder, command, noop
from tests.tools.inspect.small_peer import damage_record

EXAMPLE = ROOT / "docs/examples/disk/test_controller_disk.py"


def test_the_state_at_an_index_is_that_of_the_model(tmp_path: Path) -> None:
    past = make_modelled_log(1)
    (peer,) = disks.open(past.write(tmp_path, 20, 28)).peers.values()
    assert (peer.name, peer.gid, peer.running, peer.term, peer.last) == ("server-1-0", 1, False, 2, past.last)
    for index, state in ((28, peer.state()), (9, peer.state(9)), (past.last, peer.state(past.last))):
        assert (state.index, state.configuration) == (index, None)
        assert state.values == {key: (value, version) for key, (version, value) in past.rows[index].items()}
    assert set(peer.state(prefix=b"b/").values) == {key for key in past.rows[28] if key.startswith(b"b/")}
    assert peer.state(prefix="b/") == peer.state(prefix=b"b/")
    for wrong in (lambda: peer.state(1.5), lambda: next(peer.entries("1"))):
        with pytest.raises(TypeError):
            wrong()
    with pytest.raises(disks.DiskError, match="not in the log"):
        peer.state(past.last + 1)
    with pytest.raises(dataclasses.FrozenInstanceError):
        peer.term = 3


def test_entries_are_decoded_and_all_peers_say_which_are_committed(tmp_path: Path) -> None:
    both = p.Transact((p.Check(b"a"),), (p.Transact((), (p.GetStep(b"b"), p.GetStep(b"a"))),))
    log = [noop(2, 2, 0), command(3, 2, p.Put(b"\xff", b"v" * 99), both), command(4, 2, p.Delete(b"k"))]
    PeerBuilder(0, log, 2).write(tmp_path)
    PeerBuilder(1, log[:2], 2).write(tmp_path)
    _, first, puts, last = disks.open(tmp_path).peers["server-1-0"].entries()
    assert (first.kind, first.time_ms, first.operations, first.text[:18]) == ("noop", None, (), "noop from leader 0")
    assert [(one.command, one.keys, one.value) for one in puts.operations] == [
        ("put", (b"\xff",), b"v" * 99),
        ("transact", (b"a", b"b"), None),
    ]
    assert (puts.committed, last.committed, last.text) == (True, None, "delete k")


async def test_configurations_and_the_verdict_from_a_thread_of_trio(tmp_path: Path) -> None:
    steps = [put_next_config(FIRST, 0), put_current_config(FIRST, 0), put_next_config(SECOND, 1)]
    PeerBuilder(0, [noop(2, 2, 0), *(command(3 + n, 2, one) for n, one in enumerate(steps))], 5, gid=0).write(tmp_path)
    opened = await trio.to_thread.run_sync(disks.open, tmp_path)
    assert opened.configurations() == (FIRST,)
    state = opened.peers["server-0-0"].state(prefix=b"none")
    assert (state.configuration, state.next_configuration, state.values) == (FIRST, SECOND, {})
    verdict = await trio.to_thread.run_sync(opened.verdict)
    assert verdict.result != "fine" and all(isinstance(one, disks.Finding) for one in verdict.findings)


def test_a_folder_has_a_state_and_no_log(tmp_path: Path) -> None:
    async def fill() -> None:
        async with shardkv.open(tmp_path) as kv:
            await kv.put("current", b"mine")

    trio.run(fill)
    with pytest.raises(disks.DiskError, match="no controller"):
        disks.open(tmp_path).configurations()
    (peer,) = disks.open(tmp_path).peers.values()
    assert (peer.state().index, peer.state().values) == (None, {b"current": (b"mine", 1)})
    with pytest.raises(disks.DiskError, match="has no log"):
        list(peer.entries())


def test_damage_is_an_error_and_hides_nothing_else(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    past = make_modelled_log(1)
    directories = [past.write(tmp_path, 20, 28, peer=peer) for peer in range(3)]
    damage_record(directories[0], "log", "entries", (9).to_bytes(8, "big"))
    (directories[1] / "log" / "data.mdb").write_bytes(b"cut")
    shutil.rmtree(directories[2]), directories[2].mkdir()
    opened = disks.open(tmp_path)
    assert (list(opened.peers), sorted(opened.unreadable)) == (["server-1-0"], ["server-1-1", "server-1-2"])
    seen = []
    with pytest.raises(disks.DiskError, match="entry 9 cannot be read"):
        seen.extend(entry.index for entry in opened.peers["server-1-0"].entries(8, 10))
    assert seen == [8, 10] and "server-1-0" in opened.verdict().suspects
    for wrong in (opened.configurations, lambda: disks.open(tmp_path / "nothing")):
        with pytest.raises(disks.DiskError):
            wrong()
    dies = StartRequest(["tests.tools.inspect.dying_reader"])
    monkeypatch.setattr("shardkv.tools.inspect.cluster.reader_process.StartRequest", lambda modules, words, tied: dies)
    with pytest.raises(disks.DiskError, match="killed the reader"):
        opened.peers["server-1-0"].state()


@pytest.mark.medium
@pytest.mark.process
async def test_the_example_of_the_page(shardkv_cluster) -> None:
    assert f"/{EXAMPLE.name})" in (ROOT / "docs/inspecting/inspect.md").read_text()
    await runpy.run_path(str(EXAMPLE))["test_a_killed_controller_finishes_its_change"](shardkv_cluster)
