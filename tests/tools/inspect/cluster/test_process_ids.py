"""A reader whose process id is taken in another container is replaced, and that is never called damage."""

import os
from contextlib import ExitStack, closing
from itertools import islice
from pathlib import Path

import pytest

from shardkv import disks
from shardkv.raftlog.storage import LOG_TABLES, append_entries, index_key
from shardkv.store.directory import end_ownership, take_ownership
from shardkv.store.lmdb_engine import LmdbEngine
from shardkv.tools.cluster.fork_server import StartRequest
from shardkv.tools.inspect.cluster import reader_client, reader_process
from shardkv.tools.inspect.cluster.collect_facts import verify_disks
from shardkv.tools.inspect.cluster.reader_client import MAX_PROCESS_IDS, Unreadable, ask
from shardkv.tools.inspect.copies.export import TEMPORARY_SUFFIX, export_peer
from shardkv.tools.inspect.queries import follow_log
from tests.store.other_process import taken_process_ids
from tests.tools.inspect.small_peer import LAST, STATE_TABLES, entry, make_peer

pytestmark = [pytest.mark.linux("containers"), pytest.mark.medium]

ALL_IDS = (1, 1 << 22)


@pytest.fixture
def peer(tmp_path):
    return make_peer(tmp_path / "peer")


@pytest.fixture
def running(peer):
    with (
        closing(LmdbEngine.open(peer / "log", LOG_TABLES, None)),
        closing(LmdbEngine.open(peer / "state", STATE_TABLES, None)),
    ):
        yield peer


def before_each_reader(monkeypatch, act):
    """Call `act` with the number of each reader, from 1, before it starts. Return the list of the readers' words."""
    started = []

    def request(modules, words, tied):
        started.append(words)
        act(len(started))
        return StartRequest(modules, words, tied=tied)

    monkeypatch.setattr(reader_process, "StartRequest", request)
    return started


@pytest.mark.parametrize("database", ["log", "state"])
@pytest.mark.parametrize("verb", ["info", "starts"])
def test_the_last_id_gives_the_usual_answer(running, monkeypatch, database, verb):
    usual = list(ask(verb, running))
    with ExitStack() as taken:
        taken.enter_context(taken_process_ids(running / database, *ALL_IDS))
        started = before_each_reader(monkeypatch, lambda number: number == MAX_PROCESS_IDS and taken.close())
        assert list(ask(verb, running)) == usual and len(started) == MAX_PROCESS_IDS


@pytest.mark.parametrize("verb", ["info", "export", "copy"])
def test_after_the_last_id_it_is_one_line_with_exit_code_3(running, monkeypatch, verb):
    started = before_each_reader(monkeypatch, int)
    targets = [] if verb == "info" else [running.parent / "target"]
    with taken_process_ids(running / "state", *ALL_IDS), pytest.raises(Unreadable, match="another container") as error:
        list(ask(verb, running, *targets))
    assert (error.value.exit_code, len(started)) == (3, MAX_PROCESS_IDS)
    assert list(running.parent.iterdir()) == [running]


def test_a_batch_goes_on_with_a_new_reader_at_the_peer_that_has_its_id(running, monkeypatch):
    places = [make_peer(running.parent / "stopped"), running]
    usual = [disk.problems for disk in verify_disks(places, lambda done, total: None)]
    with ExitStack() as taken:
        taken.enter_context(taken_process_ids(running / "log", *ALL_IDS))
        before_each_reader(monkeypatch, lambda number: number == 2 and taken.close())
        assert [disk.problems for disk in verify_disks(places, lambda done, total: None)] == usual


def test_the_verdict_suspects_no_peer(running, monkeypatch):
    opened = disks.open(running)
    monkeypatch.setattr(reader_client, "MAX_PROCESS_IDS", 1)
    with taken_process_ids(running / "log", *ALL_IDS):
        verdict = opened.verdict()
    assert not verdict.suspects and any("another container" in finding.text for finding in verdict.findings)


@pytest.mark.parametrize("free_reader", [2, 3])  # another `follow` may have the next id
def test_follow_goes_on_if_the_peer_starts_with_its_id(peer, monkeypatch, free_reader):
    with ExitStack() as taken, closing(ask("follow", peer, first=LAST)) as answer:
        before_each_reader(monkeypatch, lambda number: number == free_reader and taken.close())
        entries = (row["index"] for row in answer if "event" not in row)
        assert next(entries) == LAST
        taken.enter_context(taken_process_ids(peer / "log", 1, os.getpid() - 1))
        taken.enter_context(taken_process_ids(peer / "log", os.getpid() + 1, ALL_IDS[1]))
        with closing(LmdbEngine.open(peer / "log", LOG_TABLES, None)) as log:
            with log.write() as txn:
                append_entries(txn, [entry(LAST + 1)])
            assert next(entries) == LAST + 1


def test_the_new_reader_of_follow_shows_entries_that_replace_those_of_the_old_one(peer, monkeypatch):
    with closing(LmdbEngine.open(peer / "log", LOG_TABLES, None)) as log, log.write() as txn:
        append_entries(txn, [entry(LAST + 1, 3), entry(LAST + 2, 3)])
    with ExitStack() as taken, closing(ask("follow", peer, first=LAST)) as answer:
        rows = (row for row in answer if row.get("event") not in ("following", "idle", "started", "stopped"))
        assert [next(rows)["index"] for _ in range(3)] == [LAST, LAST + 1, LAST + 2]
        taken.enter_context(taken_process_ids(peer / "log", 1, os.getpid() - 1))
        taken.enter_context(taken_process_ids(peer / "log", os.getpid() + 1, ALL_IDS[1]))
        before_each_reader(monkeypatch, lambda number: taken.close())
        with closing(LmdbEngine.open(peer / "log", LOG_TABLES, None)) as log:
            with log.write() as txn:
                txn.delete_range("entries", index_key(LAST + 1), None)
                append_entries(txn, [entry(LAST + offset, 4) for offset in (1, 2, 3)])
            assert next(rows) == {"event": "truncated", "from": LAST + 1, "to": LAST + 2}
            shown = [(row["index"], row["term"], row["again"]) for row in islice(rows, 3)]
            assert shown == [(LAST + 1, 4, True), (LAST + 2, 4, True), (LAST + 3, 4, False)]


def test_follow_needs_no_list_of_locks_which_hides_other_containers(peer, monkeypatch):
    open_file, instead = Path.open, {Path("/proc/locks"): Path(os.devnull)}
    monkeypatch.setattr(Path, "open", lambda file, *how, **more: open_file(instead.get(file, file), *how, **more))
    with ExitStack() as until:
        until.callback(end_ownership, take_ownership(peer / "log"))
        rows = until.enter_context(closing(follow_log.follow(peer)))
        assert [next(rows)["event"], next(rows)["event"]] == ["following", "idle"]


def test_an_export_ignores_what_a_killed_one_with_the_same_id_has_left(peer):
    (peer.parent / f"file.{os.getpid()}{TEMPORARY_SUFFIX}").touch()
    assert export_peer(peer, peer.parent / "file")["records"]
