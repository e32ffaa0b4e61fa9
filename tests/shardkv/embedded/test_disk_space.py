"""How much disk space a store takes, when it gives some back, and what it does on real file systems that are full."""

import fcntl
import os
import shutil
import subprocess
import sys
from contextlib import closing, contextmanager, suppress
from pathlib import Path

import pytest

import shardkv
from shardkv.embedded.folder import EMBEDDED_STORE_TABLES
from shardkv.embedded.kvsrv_direct import DISK_RESERVE_BYTES
from shardkv.store import lmdb_engine
from shardkv.store.directory import end_ownership, take_ownership
from shardkv.store.engine import CannotOpen
from shardkv.store.held_files import HeldFiles
from shardkv.store.lmdb_engine import LmdbEngine
from shardkv.store.reserve import MIN_CLOSED_RESERVE_BYTES
from tests.shardkv.embedded.conftest import store_of
from tests.shardkv.embedded.modes import MODES
from tests.support.client_programs import program_output
from tests.support.small_disks import MIB, small_disk

both_modes = pytest.mark.parametrize("shared", MODES)


def taken(folder):
    """What `du` says, in bytes."""
    return sum(path.stat().st_blocks * 512 for path in (folder, *folder.rglob("*")))


def spare(folder):
    """The disk space that the data file has beyond its last page."""
    used = lmdb_engine.read_file_sizes(folder / "state").needed_bytes
    return (folder / "state/data.mdb").stat().st_blocks * 512 - used


def fill(disk):
    """Take all space, and let the kernel write its dirty pages, so that the next write to a map needs space again."""
    with (disk / "other.log").open("ab", buffering=0) as other:
        with suppress(OSError):
            os.posix_fallocate(other.fileno(), 0, max(1, shutil.disk_usage(disk).free - 4 * MIB))
        for size in (MIB, 4096) * 3:
            with suppress(OSError):
                for _ in range(2000):
                    other.write(b"x" * size)
            subprocess.run(["sync", "-f", disk], capture_output=True)
    assert shutil.disk_usage(disk).free < 2 * MIB


@contextmanager
def before_each_cut(monkeypatch, action):
    """Call `action` in each `LmdbEngine._trim` that is about to cut the file, after it has chosen the length."""
    with monkeypatch.context() as patch:
        trim, has_lost_any = lmdb_engine.LmdbEngine._trim, HeldFiles.has_lost_any

        def trim_after_action(engine, *args):
            with monkeypatch.context() as inside:
                inside.setattr(engine.files, "has_lost_any", lambda: (action(), has_lost_any(engine.files))[1])
                trim(engine, *args)

        patch.setattr(lmdb_engine.LmdbEngine, "_trim", trim_after_action)
        yield


# --- closing ---------------------------------------------------------------------------------------------------------


@both_modes
@pytest.mark.linux("the reserve")
def test_a_closed_store_with_one_key_takes_less_than_a_quarter_of_a_mib(folder, shared):
    for _ in range(4):
        with shardkv.open_sync(folder, shared=shared) as kv:
            for _ in range(5):
                kv.put("name", b"Ada")
            assert spare(folder) > DISK_RESERVE_BYTES * 3 // 4
        assert spare(folder) >= MIN_CLOSED_RESERVE_BYTES and taken(folder) < MIB // 4


@pytest.mark.parametrize("size", [400_000, 4_000_000])
@pytest.mark.linux("the reserve")
def test_a_closed_store_keeps_a_reserve_of_its_own_size_up_to_the_whole_one(folder, size):
    with shardkv.open_sync(folder) as kv:
        for number in range(10):
            kv.put(str(number), bytes(size // 10))
        kv.put("last", b"")
    wanted = min(size, DISK_RESERVE_BYTES)
    assert wanted * 3 // 4 < spare(folder) < wanted + 120_000
    before = (folder / "state/data.mdb").stat().st_mtime_ns
    with shardkv.open_sync(folder) as kv:
        assert len(list(kv.scan())) == 11
    assert (folder / "state/data.mdb").stat().st_mtime_ns == before


@pytest.mark.slow
def test_closing_beside_a_committing_sharer_loses_nothing(folder, other):
    other("kv.put('first', b'')")
    other.send("len([kv.put(f'k/{n}', bytes([n % 256]) * 9000) for n in range(200)])")
    for _ in range(20):
        with shardkv.open_sync(folder, shared=True, deadline_s=60) as kv:
            kv.add("closings")
    assert other.stdout.readline() == "200\n"
    with shardkv.open_sync(folder, shared=True) as kv:
        assert {row.key: row.value for row in kv.scan(prefix="k/")} == {
            b"k/%d" % n: bytes([n % 256]) * 9000 for n in range(200)
        }


@pytest.mark.slow
def test_only_the_last_sharer_gives_space_back(folder, other):
    other("kv.put('first', b'')")
    with shardkv.open_sync(folder, shared=True, deadline_s=60) as kv:
        kv.put_many({str(number): b"" for number in range(500)}, check=True)  # their keys fill much of owner.lock
    assert spare(folder) > DISK_RESERVE_BYTES * 3 // 4
    other("kv.close()")
    assert spare(folder) < MIB // 4 and taken(folder) < MIB // 3


@pytest.mark.slow
def test_a_sharer_that_joins_while_the_last_one_gives_space_back_waits(folder, other, monkeypatch):
    def join():
        outcomes.append(
            other("shardkv.open_sync(sys.argv[1], shared=True, deadline_s=0.1).put('large', bytes(900_000))")
        )

    outcomes = []
    with shardkv.open_sync(folder, shared=True) as kv:
        kv.put("k", b"")
        with before_each_cut(monkeypatch, join):
            kv.close()
    [outcome] = outcomes
    assert str(outcome).startswith("Unavailable") and other("kv.put('large', bytes(900_000))") == 1


@pytest.mark.linux("the reserve")
def test_no_owner_gets_in_while_space_is_given_back(folder, monkeypatch):
    def try_to_own():
        with pytest.raises(CannotOpen) as refusal:
            end_ownership(take_ownership(folder / "state"))
        refusals.append(refusal)

    refusals = []
    with shardkv.open_sync(folder) as kv:
        kv.put("k", b"")
        with before_each_cut(monkeypatch, try_to_own):
            kv.close()
    assert len(refusals) == 1


@both_modes
@pytest.mark.linux("the reserve")
def test_files_that_have_replaced_the_open_ones_are_not_cut(folder, shared):
    with shardkv.open_sync(folder, shared=shared) as kv, shardkv.open_sync(folder.with_name("new")) as new:
        kv.put("k", b"old"), new.put("k", b"new")
        folder.rename(folder.with_name("old"))
        folder.with_name("new").rename(folder)
        kv.close()
        assert spare(folder) > DISK_RESERVE_BYTES * 3 // 4


FORKS = """
import os, sys, shardkv
kv = shardkv.open_sync(sys.argv[1], shared=sys.argv[2] == "True")
kv.put("k", b"")
if not os.fork():
    if sys.argv[2] == "True":
        kv.put("k", b"")
    kv.close()
    sys.exit()
assert os.wait()[1] == 0
print(os.stat(sys.argv[1] + "/state/data.mdb").st_blocks * 512)
"""


@pytest.mark.slow
@both_modes
def test_a_forked_child_gives_none_of_its_parents_space_back(folder, shared):
    assert int(program_output(FORKS, folder, shared)) > DISK_RESERVE_BYTES and taken(folder) < MIB // 4


@pytest.mark.system
@pytest.mark.parametrize(
    ("shared", "file", "when"), [(False, "data.mdb", 2), (True, "data.mdb", 1), (True, "lock.mdb", 1)]
)
def test_a_kill_between_the_steps_of_giving_space_back_is_harmless(folder, shared, file, when):
    with shardkv.open_sync(folder, shared=shared) as kv:
        kv.put("old", b"1")
    program = f"import shardkv; shardkv.open_sync({str(folder)!r}, shared={shared}).put('new', bytes(9000))"
    strace = [
        "strace",
        "-f",
        "-o",
        os.devnull,
        "-P",
        folder / "state" / file,
        "-e",
        f"inject=ftruncate:signal=KILL:when={when}",
    ]
    done = subprocess.run([*strace, sys.executable, "-c", program], timeout=120)
    assert done.returncode == -9
    with shardkv.open_sync(folder, shared=shared) as kv:
        assert [row.key for row in kv.scan()] == [b"new", b"old"]
    assert taken(folder) < MIB // 4


@pytest.mark.linux("shared=True")
def test_the_table_of_readers_is_not_cut_under_a_reader(folder):
    with shardkv.open_sync(folder, shared=True) as kv:
        kv.put("k", b"")
        size = (folder / "state/lock.mdb").stat().st_size
        program = (
            "import lmdb, sys; env = lmdb.open(sys.argv[1], readonly=True, lib_version=0); print(flush=True); input()"
        )
        words = [sys.executable, "-c", program, folder / "state"]
        with subprocess.Popen(words, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as reader:
            reader.stdout.readline()
            kv.close()
            reader.communicate(b"\n")
    assert (folder / "state/lock.mdb").stat().st_size == size


# --- real file systems -----------------------------------------------------------------------------------------------


@pytest.mark.system
@pytest.mark.parametrize("kind", ["tmpfs", "ext4", "xfs"])
def test_closed_stores_read_and_delete_all_their_keys_on_a_full_disk(tmp_path, kind):
    stores = [(shared, keys) for shared in (False, True) for keys in (1, 40, 150)]
    with small_disk(tmp_path / "disk", kind, 300 if kind == "xfs" else 100) as disk:
        for shared, keys in stores:
            with shardkv.open_sync(disk / f"{shared}{keys}", shared=shared) as kv:
                kv.put_many({str(number): bytes(500) for number in range(keys)}, check=True)
            assert keys > 1 or taken(disk / f"{shared}{keys}") < MIB // 4
        fill(disk)
        for shared, keys in stores:
            with shardkv.open_sync(disk / f"{shared}{keys}", shared=shared) as kv:
                with pytest.raises(shardkv.Unavailable, match="only deletes"):
                    kv.put("new", b"")
                for number in range(keys):
                    assert (kv.get(str(number)).value, kv.delete(str(number))) == (bytes(500), 1)


MANY_READS = """
import sys, shardkv
from tests.shardkv.embedded.conftest import store_of

with shardkv.open_sync(sys.argv[1], shared=True) as kv:
    try:
        kv.get("k")
        reads = [store_of(kv)._engine._env.begin() for _ in range(120)]
        print(len(reads))
    except shardkv.Unavailable as error:
        print(error)
"""


@pytest.mark.system
@pytest.mark.parametrize("kind", ["tmpfs", "ext4"])
@pytest.mark.parametrize(("lock_file", "outcome"), [("whole", "120"), ("missing", "No space left on device")])
def test_a_full_disk_kills_no_reader_for_a_page_of_the_lock_file(tmp_path, kind, lock_file, outcome):
    with small_disk(tmp_path / "disk", kind, 100) as disk:
        with shardkv.open_sync(disk / "s") as kv:
            kv.put("k", b"v")
        if lock_file == "missing":
            (disk / "s/state/lock.mdb").unlink()
        fill(disk)
        assert outcome in program_output(MANY_READS, disk / "s")
        (disk / "other.log").unlink()
        with shardkv.open_sync(disk / "s") as kv:
            assert kv.get("k").value == b"v"


@pytest.mark.system
def test_a_store_whose_lock_file_has_a_hole_still_opens_on_a_full_disk(tmp_path):
    with small_disk(tmp_path / "disk", "tmpfs", 100) as disk:
        with shardkv.open_sync(disk / "s") as kv:
            kv.put("k", b"v")
        for size in (4096, 8192):  # as 0.8.0 has left it
            os.truncate(disk / "s/state/lock.mdb", size)
        fill(disk)
        with shardkv.open_sync(disk / "s") as kv:
            assert kv.get("k").value == b"v"


@pytest.mark.system
@pytest.mark.parametrize("keys", [40, 150, 1000])
def test_deletes_that_use_up_a_small_reserve_are_refused_and_no_commit_fails(tmp_path, keys):
    with small_disk(tmp_path / "disk", "tmpfs", 100) as disk:
        with shardkv.open_sync(disk / "s") as kv:
            kv.put_many({str(number): bytes(500) for number in range(keys)}, check=True)
        fill(disk)
        with shardkv.open_sync(disk / "s") as kv:
            with store_of(kv)._engine.read(), pytest.raises(shardkv.Unavailable, match="not even deletes"):
                list(map(kv.delete, map(str, range(keys))))  # the reader keeps every page from being reused
            assert 0 < len(list(kv.scan())) < keys


@pytest.mark.system
@both_modes
def test_on_xfs_a_store_that_grows_in_large_commits_takes_little_more_than_its_size(tmp_path, shared):
    with small_disk(tmp_path / "disk", "xfs", 2000) as disk, shardkv.open_sync(disk / "s", shared=shared) as kv:
        for batch in range(4):
            kv.put_many({f"{batch}/{number}": bytes(100_000) for number in range(100)}, check=True)
            assert spare(disk / "s") < 2 * DISK_RESERVE_BYTES + MIB // 8
        kv.close()
        assert spare(disk / "s") < DISK_RESERVE_BYTES + MIB // 8
        with shardkv.open_sync(disk / "s") as again:
            assert sum(len(row.value) for row in again.scan()) == 40_000_000


@pytest.mark.system
def test_a_file_system_that_reports_no_size_takes_puts(tmp_path):
    with small_disk(tmp_path / "disk", "ramfs", 0) as disk, shardkv.open_sync(disk / "s") as kv:
        assert kv.put("k", b"v") == 1
        assert store_of(kv)._engine.info().writable_bytes > 1000 * MIB  # a peer asks this before it takes a snapshot


def copies_on_write(file):
    with file.open("rb") as opened:
        return not int.from_bytes(fcntl.ioctl(opened, 0x80086601, bytes(4)), sys.byteorder) & 0x00800000


ON_A_FULL_DISK = """
import sys, shardkv
from pathlib import Path
from tests.shardkv.embedded.test_disk_space import fill

def outcome(call, *args):
    try:
        return call(*args)
    except shardkv.KvError as error:
        return repr(error)

disk, shared = Path(sys.argv[1]), sys.argv[2] == "True"
stores = {name: shardkv.open_sync(disk / name, shared=shared) for name in ("new", "old", "closed", "closed-old")}
stores["new"].put("k", b"v"), stores["old"].put("k", b"v")
fill(disk)
for name, kv in stores.items():
    print(name, outcome(kv.get, "k"), outcome(kv.put, "k", b"w"), outcome(kv.delete, "k"))
"""


@pytest.mark.system
@both_modes
def test_a_full_btrfs_kills_no_process_and_only_the_lock_file_gives_up_copy_on_write(tmp_path, shared):
    with small_disk(tmp_path / "disk", "btrfs", 250) as disk:
        for name in ("old", "closed", "closed-old"):
            with shardkv.open_sync(disk / name, shared=shared) as kv:
                kv.put("k", b"v")
            if name.endswith("old"):  # as 0.8.0 has left it
                lock = disk / name / "state/lock.mdb"
                shutil.copyfile(lock, disk / "copy")
                assert copies_on_write((disk / "copy").replace(lock))
        lines = program_output(ON_A_FULL_DISK, disk, shared).splitlines()
        assert len(lines) == 4 and all("value=b'v'" in line for line in lines[: 2 if shared else 3])
        for name in ("new", "old"):
            files = (disk / name / "state").iterdir()
            assert [file.name for file in files if not copies_on_write(file)] == ["lock.mdb"]
        (disk / "other.log").unlink()
        subprocess.run(["btrfs", "filesystem", "sync", disk], check=True)
        for name in ("new", "old", "closed", "closed-old"):
            with shardkv.open_sync(disk / name, shared=shared) as kv:
                assert all(row.value in (b"v", b"w") for row in kv.scan()) and kv.put("after", b"v")


@pytest.mark.system
def test_on_btrfs_a_reader_prepares_the_lock_file_too(tmp_path):
    with small_disk(tmp_path / "disk", "btrfs", 250) as disk:
        with shardkv.open_sync(disk / "s") as kv:
            kv.put("k", b"v")
        (lock := Path(disk, "s/state/lock.mdb")).unlink()
        with closing(LmdbEngine.open_readonly(lock.parent, EMBEDDED_STORE_TABLES)) as engine:
            assert engine.records("rows") == 1
        assert not copies_on_write(lock)
