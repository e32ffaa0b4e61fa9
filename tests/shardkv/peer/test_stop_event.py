"""The event with which a peer ends normally."""

import pytest
import trio

from shardkv.ctrler.process import create_controller_directory, run_controller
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
