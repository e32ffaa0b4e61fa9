"""A power cut or a kill while a peer's directory is created: `inspect` sees no fault, even before the next start."""

import shutil
from pathlib import Path

import pytest

from shardkv.peer.raft_replica import create_peer_directory
from shardkv.testing import check_crashes
from shardkv.tools.cluster.layout import Layout
from tests.support.disks import fault_findings
from tests.tools.inspect.helpers import read_in_process

pytestmark = [
    pytest.mark.skipif(shutil.which("strace") is None, reason="strace is not installed"),
    pytest.mark.system,
    pytest.mark.forking,
]


@pytest.mark.parametrize("is_first_of_its_group", [True, False])
@pytest.mark.parametrize("log_first", [False, True])
def test_an_interrupted_creation_is_no_fault(tmp_path: Path, log_first: bool, is_first_of_its_group: bool) -> None:
    cluster = Layout().local_manifest()
    settings = cluster.settings(tmp_path, 1, 0)
    if not is_first_of_its_group:
        create_peer_directory(cluster.settings(tmp_path, 1, 1), forming=True)

    def create() -> None:
        create_peer_directory(settings, forming=True, log_first=log_first)

    def check() -> None:
        assert fault_findings(tmp_path) == []

    with read_in_process():
        create()
        check()  # so that the forks have all imports
        shutil.rmtree(settings.directory)
        check_crashes(create, check=check, folder=tmp_path, kinds=["crash", "kill"], runs=40)
