"""The event with which a peer ends normally."""

import pytest
import trio

from shardkv.ctrler.process import create_controller_directory, run_controller
from shardkv.store.writer import ThreadWriter
from shardkv.tools.cluster.layout import Layout


@pytest.mark.parametrize(("store", "numbers"), [("kvraft", [1, 2]), ("kvsrv", [None, None])])
async def test_a_stop_has_the_number_of_its_start(tmp_path, store, numbers):
    settings = Layout(ctrl_peers=1, store=store).local_manifest().settings(tmp_path, 0, 0)
    create_controller_directory(settings)
    for number in numbers:
        events, stop = [], trio.Event()
        stop.set()
        await run_controller(settings, on_event=events.append, stop=stop)
        assert (events[0]["boot"], events[-1]) == (number, {"event": "stopped", "boot": number})


async def test_a_stop_that_does_not_wait_for_a_full_disk_says_so(tmp_path, monkeypatch):
    settings = Layout(ctrl_peers=1).local_manifest().settings(tmp_path, 0, 0)
    create_controller_directory(settings)
    events, stop = [], trio.Event()
    stop.set()
    monkeypatch.setattr(ThreadWriter, "waits_for_space", True)
    await run_controller(settings, on_event=events.append, stop=stop)
    assert events[-1] == {"event": "stopped", "boot": 1, "saved": False}
