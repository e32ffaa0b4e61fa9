"""Real peers are audited even if the test handles the cluster's files, or ends before they are done."""

import shutil
import time
from unittest import mock

import pytest

from shardkv.tools.testkit.audit import processes
from shardkv.tools.testkit.audit.results import CheckProgress, MissingSync, RestartResult

pytestmark = [pytest.mark.slow, pytest.mark.process]


async def test_the_audit_goes_on_in_a_restored_copy_of_the_whole_directory(shardkv_cluster, tmp_path):
    async with shardkv_cluster(ctrl_peers=1, groups=1, replicas=1, shards=1) as cluster:
        for starts_one_first in (False, True):
            for peer in cluster.addresses():
                await cluster.kill(peer)
            shutil.copytree(cluster.folder.rename(tmp_path / f"old-{starts_one_first}"), cluster.folder)
            if starts_one_first:
                await cluster.start("server-0-0")
            await cluster.up(cluster.layout)
    assert [result.start for result in cluster._audit.results().restarts] == [2, 2, 3, 3]


async def test_the_end_waits_for_the_open_checks_of_running_peers_only(shardkv_cluster, monkeypatch):
    def finish_replay(_):
        waits.append(cluster._state("server-0-0"))
        send(RestartResult("server-0-0", "fully", differences=["state: it is wrong"], is_update=False))
        send(MissingSync("server-0-0", "of tokens"))
        send(CheckProgress("server-0-0", "restart", is_open=False))

    def send(message):
        processes._append_message(cluster.folder / processes.AUDIT_RESULTS_FILE, message)

    waits = []
    with pytest.raises(AssertionError, match=r"(?s)server-0-0 left out a sync: of tokens.*state: it is wrong"):
        async with shardkv_cluster(ctrl_peers=1, groups=2, replicas=1, shards=1) as cluster:
            assert ("server-0-0", "syncs") in cluster._audit.results()._progress
            cluster.pause("server-1-0")
            await cluster.kill("server-2-0")
            for peer in cluster.addresses():
                send(CheckProgress(peer, "restart", is_open=True))
            monkeypatch.setattr(processes, "time", mock.Mock(wraps=time, sleep=finish_replay))
    assert waits == ["running"]
