"""`shardkv backup`, `restore` and `inspect verify` with folders, and the floor of versions."""

import gzip
import json
import resource
import subprocess
import sys
import time
from contextlib import ExitStack, closing, contextmanager

import pytest
from click.testing import CliRunner

import shardkv
from shardkv.errors import Refused
from shardkv.peer import replica
from shardkv.store import lmdb_engine
from shardkv.store.directory import end_ownership, take_ownership
from shardkv.tools.backup import folder as backup_folder
from shardkv.tools.backup.floor import (
    FLOOR_EPOCH_MS,
    SKIPPED_CONFIG_NUMBERS,
    min_config_num_for_change_counter,
    version_floor_for_restore,
)
from shardkv.tools.backup.spool import BackupSortedByShard
from shardkv.tools.cli.main import cli
from shardkv.tools.cluster.remote.unfinished import ClusterSituation, pending_operator_steps
from shardkv.wire.shard_copy import counter_base_of_config
from tests.store.other_process import READER, other_process
from tests.support.cli import INIT, call, file_names


def do(*words, code=0):
    done = CliRunner().invoke(cli, [str(word) for word in words], catch_exceptions=False)
    assert done.exit_code == code, done.output
    return json.loads(done.stdout) if "--json" in words and not code else done.output


@pytest.fixture
def file(tmp_path):
    """The backup of an open folder, which has gone on since."""
    with shardkv.open_sync(tmp_path / "old") as kv:
        kv.put_many({"": b"empty", "a": b"1", "large": bytes(1 << 20)})
        kv.put("a", b"2")
        kv.put("hour", b"x", ttl=3600)
        kv.put("brief", b"x", ttl=0.001)
    do("backup", tmp_path / "b", "--folder", tmp_path / "old")
    return tmp_path / "b"


@pytest.mark.medium
def test_a_folder_comes_back_twice_and_gives_out_no_version_again(file, tmp_path):
    assert "fine" in do("inspect", "verify", file)
    highest = 1000
    for name in ("first", "second"):
        floor = do("restore", file, "--folder", tmp_path / name, "--json")["floor"]
        do("inspect", "verify", tmp_path / name)
        with shardkv.open_sync(tmp_path / name) as kv:
            assert [row.key for row in kv.scan()] == [b"", b"a", b"hour", b"large"]
            assert kv.get("a") == (b"2", 2) and 3000 < kv.ttl("hour") < 3600
            assert next(kv.watch(prefix="a", after="0:5")).reset
            with kv.lock("job", ttl=30) as lock:
                assert highest < floor < kv.put("a", b"3", 2) <= lock.token < 1 << 53
                highest = lock.token


def test_verify_says_that_a_file_is_missing(tmp_path):
    assert "monday.backup does not exist" in do("inspect", "verify", tmp_path / "monday.backup", code=3)


def test_restore_says_that_a_file_is_compressed(tmp_path):
    (tmp_path / "b").write_bytes(gzip.compress(b"keys"))
    assert "gunzip" in do("restore", tmp_path / "b", "--folder", tmp_path / "new", code=2)


def test_verify_says_that_a_file_is_empty(tmp_path):
    (tmp_path / "b").touch()
    assert "is not a backup of shardkv: it is empty" in do("inspect", "verify", tmp_path / "b", code=3)


@pytest.mark.slow
def test_up_from_a_backup_points_to_restore(file, tmp_path):
    command = [sys.executable, "-m", "shardkv", "up", "--detach", "--from", file, "--dir", tmp_path / "new"]
    done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=60)
    assert done.returncode == 2 and "use `shardkv restore --dir " in done.stderr and not (tmp_path / "new").exists()


def test_the_advice_for_a_lost_group_is_in_the_order_of_doing():
    lost = frozenset({1})
    (step,) = pending_operator_steps(ClusterSituation(num=1, members=lost, groups=lost, down=lost))
    assert "recover the shards. Between `group add` and `recover`, start the peers of group 2" in step.text
    assert [command.split()[1] for command in step.commands] == ["group", "recover"]


def test_two_restores_above_one_number_have_different_floors(file, tmp_path):
    first, second = (do("restore", file, "--folder", tmp_path / name, "--above", 1 << 52, "--json") for name in "xy")
    assert (1 << 52) + counter_base_of_config(SKIPPED_CONFIG_NUMBERS) < first["floor"] < second["floor"]


def test_a_clock_that_is_behind_the_backup_is_named(file, tmp_path, monkeypatch):
    assert "min behind" not in do("restore", file, "--folder", tmp_path / "right")
    monkeypatch.setattr(replica, "wall_ms", lambda: time.time_ns() // 10**6 - 3_600_000)
    assert "clock is 60 min behind" in do("restore", file, "--folder", tmp_path / "wrong")


@pytest.mark.medium
@pytest.mark.parametrize("where", ["--folder", "--dir"])
def test_a_damaged_backup_is_refused_before_anything_is_made(file, tmp_path, where):
    data = file.read_bytes()
    for damaged in (data[:-1], data[:-200] + b"?" + data[-199:]):
        file.write_bytes(damaged)
        assert "Nothing was restored" in do("restore", file, where, tmp_path / "new", code=2)
        do("inspect", "verify", file, code=1)
    file.write_text("notes")
    assert "not a backup" in do("restore", file, where, tmp_path / "new", code=2)
    do("inspect", "verify", file, code=3)
    do("restore", tmp_path / "none", where, tmp_path / "new", code=2)
    assert not (tmp_path / "new").exists()


def test_nothing_is_overwritten(file, tmp_path):
    before = {path: path.read_bytes() for path in (file, tmp_path / "old/state/data.mdb")}
    for path in before:
        do("backup", path, "--folder", tmp_path / "old", code=2)
    for place in (tmp_path / "old", tmp_path, file):
        do("restore", file, "--folder", place, code=2)
    do("restore", file, "--dir", tmp_path / "old", code=2)
    do("backup", tmp_path / "other", "--folder", tmp_path / "none", code=2)
    do("restore", file, "--folder", tmp_path / "new", "--shards", 3, code=2)
    do("restore", file, "--dir", tmp_path / "new", "--groups", 0, code=2)
    assert {path: path.read_bytes() for path in before} == before
    assert sorted(path.name for path in tmp_path.iterdir()) == ["b", "old"]


def test_an_interrupted_restore_leaves_no_store_and_can_be_repeated(file, tmp_path, monkeypatch):
    def interrupt(*arguments):
        raise KeyboardInterrupt

    with monkeypatch.context() as patch:
        patch.setattr(backup_folder, "_store_next_batch", interrupt)
        do("restore", file, "--folder", tmp_path / "new", code=1)
    with pytest.raises(Refused):
        shardkv.open_sync(tmp_path / "new")
    do("restore", file, "--folder", tmp_path / "new")
    assert [path.name for path in (tmp_path / "new").iterdir()] == ["state"]


@pytest.mark.parametrize("num", [0, 1, SKIPPED_CONFIG_NUMBERS - 1, SKIPPED_CONFIG_NUMBERS, 5000])
def test_the_floor_is_above_what_the_original_and_earlier_restores_reach(num):
    now = FLOOR_EPOCH_MS + 10**9
    floor = version_floor_for_restore(num, 7, now)
    assert floor > counter_base_of_config(num + SKIPPED_CONFIG_NUMBERS)
    assert version_floor_for_restore(num, 7, now + 1000) >= floor + 10**6
    assert counter_base_of_config(min_config_num_for_change_counter(floor) + 1) - floor >= 1 << 40
    # A restored folder has no number.
    assert version_floor_for_restore(0, floor + 5, now) > counter_base_of_config(
        min_config_num_for_change_counter(floor) + SKIPPED_CONFIG_NUMBERS
    )


def test_there_is_no_floor_without_a_clock_or_without_room():
    for wall_ms, above in ((0, 0), (FLOOR_EPOCH_MS, (1 << 63) - 1)):
        with pytest.raises(Refused):
            version_floor_for_restore(1, 0, wall_ms, above)


def test_no_backup_gets_the_name_of_an_unfinished_one(file, tmp_path):
    """The next backup to `c` would remove it."""
    assert "unfinished" in do("backup", tmp_path / "c.partial", "--folder", tmp_path / "old", code=2)
    assert not list(tmp_path.glob("c*"))


@contextmanager
def files_up_to(size):
    before = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (size, before[1]))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, before)


def test_a_backup_without_room_names_its_file_and_leaves_nothing(file, tmp_path):
    with files_up_to(1 << 19):
        assert "c.partial: " in do("backup", tmp_path / "c", "--folder", tmp_path / "old", code=3)
    assert not list(tmp_path.glob("c*"))


def test_a_copy_and_an_import_leave_their_neighbours_alone(file, tmp_path):
    do("inspect", "export", tmp_path / "old", tmp_path / "e")
    for name in ("copy.new", "moved.new"):
        do("inspect", "copy", tmp_path / "old", tmp_path / name)
    do("inspect", "copy", tmp_path / "old", tmp_path / "copy")
    do("inspect", "import", tmp_path / "e", tmp_path / "moved", "--same-cluster")
    assert len(list(tmp_path.glob("*.new/state/data.mdb"))) == 2


def test_a_restore_without_room_frees_it_and_no_leftover_stops_the_next(file, tmp_path):
    new = tmp_path / "new"
    with files_up_to(1 << 19):
        do("restore", file, "--folder", new, code=3)
    assert [path.name for path in new.rglob("*")] == [backup_folder.RESTORING_DIR_NAME]
    (left := new / backup_folder.RESTORING_DIR_NAME / "state").mkdir()
    (left / "data.mdb").write_text("cut off")
    do("restore", file, "--folder", new)
    assert do("get", "a", "--dir", new) == "2"


def test_a_folder_is_not_taken_for_a_cluster(file, tmp_path):
    assert "of a folder" in do("backup", tmp_path / "c", "--dir", tmp_path / "old")
    do("inspect", "export", tmp_path / "old", tmp_path / "e")
    told = do("inspect", "import", tmp_path / "e", tmp_path / "new/server-0-0")
    assert [path.name for path in (tmp_path / "new").iterdir()] == ["server-0-0"]
    assert told.endswith(" records, verified\n") and "upgrade" not in told


@pytest.mark.slow
def test_an_embedded_store_may_grow_while_its_backup_begins(tmp_path, monkeypatch):
    def write(count: int) -> None:
        rows = f"{{str(number): bytes(1 << 20) for number in range({count})}}"
        program = f"import shardkv\nwith shardkv.open_sync('store') as kv: kv.put_many({rows}, check=True)"
        subprocess.run([sys.executable, "-c", program], cwd=tmp_path, check=True)

    def open_and_grow(*args, real=lmdb_engine.open_to_read, **options):
        env = real(*args, **options)
        write(20)
        return env

    write(1)
    monkeypatch.setattr(lmdb_engine, "open_to_read", open_and_grow)
    assert backup_folder.back_up_folder(tmp_path / "store", tmp_path / "backup").keys == 20


@pytest.mark.slow
def test_no_backup_is_made_of_pages_that_a_writer_with_a_new_lock_file_may_have_reused(tmp_path):
    def write(*_):
        (tmp_path / "store/state/lock.mdb").unlink(missing_ok=True)
        program = "import shardkv\nwith shardkv.open_sync('store') as kv: kv.add('n')"
        subprocess.run([sys.executable, "-c", program], cwd=tmp_path, check=True)

    write()
    with pytest.raises(Refused, match="another lock file while it was read: run the command again"):
        backup_folder.back_up_folder(tmp_path / "store", tmp_path / "backup", write)
    assert not (tmp_path / "backup").exists()


@pytest.mark.slow
@pytest.mark.parametrize(("commits", "is_being_opened"), [(1, False), (2, False), (1, True)])
def test_a_backup_has_the_last_commit_beside_a_reader_with_a_stale_lock_file(tmp_path, commits, is_being_opened):
    state = tmp_path / "store/state"
    with shardkv.open_sync(state.parent) as kv:
        kv.put("first", b"paid")
    with ExitStack() as reader:
        with closing(lmdb_engine.LmdbEngine.open(state, ("meta",), None)) as engine:
            (state / "lock.mdb").unlink()
            reader.enter_context(other_process(READER, state))
            for number in range(commits):
                with engine.write() as txn:
                    txn.put("meta", b"commit", b"%d" % number)
        if is_being_opened:
            reader.callback(end_ownership, take_ownership(state))
        with backup_folder._read_last_commit(state) as view:
            assert view.get("meta", b"commit") == b"%d" % (commits - 1)


def test_a_backup_goes_through_a_pipe(file, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    sent = call("backup", "-", "--folder", "old", "--json")
    assert json.loads(sent.stderr)["bytes"] == len(sent.stdout_bytes) and not (tmp_path / "-").exists()
    for length in (0, 100, -1):
        cut = call("restore", "-", "--folder", "new", input=sent.stdout_bytes[:length])
        assert cut.exit_code == 2 and "standard input" in cut.stderr and not (tmp_path / "new").exists()
    assert call("restore", "-", "--folder", "new", input=sent.stdout_bytes).exit_code == 0
    assert do("get", "a", "--dir", "new") == "2"


def test_a_file_may_be_named_like_the_standard_stream(file, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    do("backup", "./-", "--folder", "old")
    assert "fine" in do("inspect", "verify", "./-")
    bare = call("inspect", "verify", "-")
    assert bare.exit_code == 2 and "for a file named -, write ./-" in bare.stderr
    assert do("restore", "./-", "--folder", "new", "--json")["keys"] == 4


def test_a_pipe_gets_nothing_of_a_backup_that_fails(file, tmp_path):
    with files_up_to(1 << 19):
        done = call("backup", "-", "--folder", tmp_path / "old")
    assert (done.exit_code, done.stdout_bytes) == (3, b"") and "TMPDIR" in done.stderr


def test_expired_keys_do_not_count_as_restored(file, tmp_path, monkeypatch):
    monkeypatch.setattr(replica, "wall_ms", lambda: time.time_ns() // 10**6 + 7_200_000)
    counts = do("restore", file, "--folder", tmp_path / "new", "--json")
    assert counts["keys"] == 3 and counts["expired"] > 0
    assert f"; {counts['expired']} expired, 3 left" in do("restore", file, "--folder", tmp_path / "again")
    assert len(do("scan", "--dir", tmp_path / "new").splitlines()) == 3


@pytest.mark.medium
@pytest.mark.parametrize(("where", "told"), [("--folder", "nothing is overwritten"), ("--dir", "has changed while")])
def test_a_restore_leaves_alone_what_appears_while_it_reads(file, tmp_path, monkeypatch, where, told):
    do("init", "--out", tmp_path / "other", *INIT)
    before = file_names(tmp_path / "other")
    monkeypatch.setattr(BackupSortedByShard, "merge", lambda self: (tmp_path / "other").rename(tmp_path / "new"))
    assert told in do("restore", file, where, tmp_path / "new", code=2)
    assert file_names(tmp_path / "new") == before
