"""A reader's own trouble is not damage."""

import errno
import io
import tempfile
from types import SimpleNamespace

import pytest

from shardkv import disks
from shardkv.store.engine import CannotOpen
from shardkv.tools.cluster.fork_server import StartRequest
from shardkv.tools.inspect import verbs
from tests.measure.long_log import make_long_log


@pytest.fixture(scope="module")
def peer(tmp_path_factory):
    make_long_log(folder := tmp_path_factory.mktemp("short") / "peer", 10)
    return folder


@pytest.mark.parametrize(
    "lacks",
    [
        "TMPDIR",
        "ENOSPC",
        "ENOMEM",
        "EMFILE",
        "EACCES",
        "MemoryError",
        "ImportError",
        "ModuleNotFoundError",
        "SIGKILL",
        "EIO",
    ],
)
def test_a_peer_is_not_checked_and_the_cause_is_named(peer, monkeypatch, lacks):
    opened = disks.open(peer)
    monkeypatch.setenv("LACKS", lacks)
    short = ["tests.tools.inspect.cluster.starved_reader"]
    monkeypatch.setattr(
        "shardkv.tools.inspect.cluster.reader_process.StartRequest",
        lambda modules, words, tied: StartRequest(short, words),
    )
    verdict = opened.verdict()
    assert any(lacks in finding.text for finding in verdict.findings)
    assert bool(verdict.suspects) == (lacks == "EIO")  # that one is of the disk


@pytest.mark.parametrize("cause", ["ENOMEM", "EIO"])
def test_a_question_exits_with_3_for_its_own_shortage_and_with_1_for_a_bad_disk(monkeypatch, cause):
    def fail():
        raise CannotOpen("log/ cannot be opened") from OSError(getattr(errno, cause), cause)

    monkeypatch.setattr(verbs, "_function_of", lambda verb: fail)
    codes = {verb: verbs.answer_query(verb, {}, []) for verb in verbs.VERBS}
    assert {codes.pop(verb) for verb in ("export", "import", "move", "copy", "repair")} == {1}
    assert set(codes.values()) == {3 if cause == "ENOMEM" else 1}


def test_a_stopped_peer_is_read_without_a_folder_for_temporary_files(peer, monkeypatch):
    before = disks.open(peer).verdict()
    monkeypatch.setattr(tempfile, "tempdir", str(peer / "missing"))
    assert disks.open(peer).verdict().findings == before.findings


def test_a_peer_is_not_checked_if_the_fork_server_has_died(peer, monkeypatch):
    opened = disks.open(peer)
    dead = SimpleNamespace(start=lambda *arguments, **options: io.BytesIO())
    monkeypatch.setattr("shardkv.tools.inspect.cluster.reader_process.get_or_start_fork_server", lambda: dead)
    verdict = opened.verdict()
    assert not verdict.suspects and any("did not start, or" in finding.text for finding in verdict.findings)
