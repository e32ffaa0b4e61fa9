"""A fault at a file call of a restore that writes the peers' states: the same command finishes it."""

import shutil
from pathlib import Path

import pytest

from shardkv.testing import check_crashes
from shardkv.tools.backup import peer_directories
from tests.support.restores import assert_is_restored, prepare

pytestmark = [
    pytest.mark.skipif(shutil.which("strace") is None, reason="strace is not installed"),
    pytest.mark.system,
    pytest.mark.forking,
]

CLUSTER = Path("cluster")
KINDS = ["crash", "kill", "disk-full"]


def stop(*arguments: object) -> None:
    raise KeyboardInterrupt


def create_the_controllers() -> None:
    with pytest.MonkeyPatch.context() as patch, pytest.raises(KeyboardInterrupt):
        patch.setattr(peer_directories, "_create_states", stop)
        prepare(CLUSTER)


def sweep(folder: Path, kind: str, runs: int) -> None:
    check_crashes(
        lambda: prepare(CLUSTER),
        check=lambda: assert_is_restored(prepare(CLUSTER)),
        setup=create_the_controllers,
        folder=folder,
        kinds=[kind],
        runs=runs,
    )


@pytest.mark.parametrize(("kind", "runs"), [("crash", 30), ("kill", 15), ("disk-full", 5)])
def test_a_restore_is_finished_after_a_fault(tmp_path: Path, kind: str, runs: int) -> None:
    sweep(tmp_path, kind, runs)


@pytest.mark.long
@pytest.mark.parametrize("kind", KINDS)
def test_a_restore_is_finished_after_each_fault_of_a_larger_sample(tmp_path: Path, kind: str) -> None:
    sweep(tmp_path, kind, 250)
