"""A peer that has missed a rotation of the cluster secret says so."""

from dataclasses import replace
from functools import partial

import pytest
import trio

from shardkv.ctrler.process import create_controller_directory, run_controller
from shardkv.peer.host import run_peer
from shardkv.peer.raft_replica import create_peer_directory
from shardkv.tools.cluster.layout import Layout
from shardkv.tools.cluster.remote.peer_calls import open_rpc_client, peer_statuses
from tests.support.waiting import LIMIT_S, eventually


@pytest.mark.slow
async def test_a_peer_names_its_secret_if_only_its_group_has_dropped_that(tmp_path):
    manifest = Layout(ctrl_peers=1, groups=1, replicas=2).local_manifest()
    new = b"n" * 32
    controller = replace(manifest.settings(tmp_path, 0, 0), secret=replace(manifest.secret, second=new))
    rotated = replace(manifest.settings(tmp_path, 1, 0), secret=replace(manifest.secret, secret=new))
    late = manifest.settings(tmp_path, 1, 1)
    create_controller_directory(controller)
    create_peer_directory(rotated)
    create_peer_directory(late)
    stop, events = trio.Event(), []
    async with trio.open_nursery() as peers, open_rpc_client(manifest.cluster, manifest.token) as rpc:
        peers.start_soon(partial(run_controller, controller, on_event=lambda event: None, stop=stop))
        peers.start_soon(partial(run_peer, rotated, on_event=lambda event: None, stop=stop))
        peers.start_soon(partial(run_peer, late, on_event=events.append, stop=stop))
        await eventually(lambda: "refused this one" in str(events))
        statuses = await peer_statuses(rpc, {late.name: late.address_of(1)}, LIMIT_S)
        stop.set()
    assert "refused this one: the two peers have different cluster secrets" in str(events)
    assert "different cluster secrets" in statuses[late.name]["refusal"]
