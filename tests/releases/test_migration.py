"""`shardkv upgrade` on the data of the first release. `write_first_cases.py` has stored the small clusters."""

import json
import os
import shutil
import socket
import subprocess
import sys
from contextlib import ExitStack, closing
from dataclasses import replace

import pytest

import shardkv
from shardkv.machine.versioned import row_hash
from shardkv.peer.first_format import MIGRATION_WORK_DIR_NAME, first_release_state_tables
from shardkv.raftlog import storage
from shardkv.raftlog.codec import dumps
from shardkv.raftlog.machine import Operation, decode_operations, encode_operations
from shardkv.raftlog.net.address import parse_address
from shardkv.raftlog.net.frames import MAGIC, FrameError, decode_welcome
from shardkv.raftlog.types import HIGHEST_LEVEL, Entry, EntryKind, LogId, VotingMode
from shardkv.store.lmdb_engine import LmdbEngine
from shardkv.tools import migration
from shardkv.tools.cluster.errors import ClusterError
from shardkv.tools.cluster.files.settings import need_manifest, read_settings
from shardkv.tools.cluster.files.toml_file import TomlTable
from shardkv.tools.cluster.procedures.rolling_upgrade import stored_level
from shardkv.tools.cluster.processes import free_ports
from shardkv.tools.inspect.copies.export import restore_peer
from shardkv.tools.inspect.disk.peer_directory import lmdb_page_findings
from shardkv.tools.inspect.verdict.run_checks import judge
from shardkv.tools.migration import new_peers, old_cluster
from shardkv.tools.migration.old_rules import OldMachine, old_shard_of
from shardkv.tools.serve import serve
from tests.releases.stored import FIRST, HERE, call, expected, on_disk, unpack
from tests.support.listings import failing_listing

pytestmark = pytest.mark.real_starts

MOVES = ("move.freeze.done", "move.copy.done", "move.install.done", "move.delete.done")
WAY_ON = "shardkv upgrade --dir"


@pytest.fixture
def top(tmp_path):
    return unpack(f"data-{FIRST}", tmp_path)


@pytest.fixture
def cases(tmp_path):
    return unpack(f"cases-{FIRST}", tmp_path)


def of_case(folder):
    wanted = json.loads((folder.parent / f"{folder.name}.json").read_text())
    keys = {key.encode(): (value.encode(), version) for key, (value, version) in wanted["keys"].items()}
    return keys, wanted["config"]


def of_part(top, part="cluster"):
    wanted = expected(top, part)
    return wanted["keys"], wanted["config"]


def contents(folder):
    """All files but the locks."""
    files = (path for path in folder.rglob("*") if path.is_file() and "lock" not in path.name)
    return {str(path.relative_to(folder)): path.read_bytes() for path in files}


def refused(folder, *options, code=3):
    """The last line of an upgrade that changes nothing."""
    before = contents(folder)
    said = call("upgrade", "--dir", folder, *options, code=code).splitlines()[-1]
    assert contents(folder) == before
    assert not (folder / MIGRATION_WORK_DIR_NAME).exists()
    return said


def change_log(directory, change):
    with closing(LmdbEngine.open(directory / "log", storage.LOG_TABLES, None)) as log, log.write() as txn:
        change(txn)


def cut_log(txn, length):
    """As if the peer had never got the rest."""
    txn.delete_range("entries", storage.index_key(length + 1), None)
    *_, last = storage.read_entries(txn)
    storage.write_hard_state(txn, replace(storage.read_hard_state(txn), commit=1, log_end=last.id, highest=last.id))
    return last.id


def flip(file, text):
    data = file.read_bytes()
    assert text in data
    file.write_bytes(data.replace(text, text.swapcase()))


def edit(file, old, new):
    assert old in file.read_text()
    file.write_text(file.read_text().replace(old, new))


# --- what is migrated ------------------------------------------------------------------------------------------------


@pytest.mark.medium
@pytest.mark.mostly_slow
@pytest.mark.parametrize("name", [*MOVES, "kvsrv", "init"])
def test_keys_and_configuration_are_migrated(cases, name):
    call("upgrade", "--dir", cases / name)
    assert on_disk(cases / name) == of_case(cases / name)
    assert stored_level(cases / name, need_manifest(cases / name)) == (HIGHEST_LEVEL, ())
    assert judge([cases / name]).result == "fine"


@pytest.mark.medium
def test_the_data_of_another_peer_at_the_same_path_proves_no_level(cases):
    folder = cases / "init"
    call("upgrade", "--dir", folder)
    for file in folder.glob("server-1-*.toml"):
        edit(file, f'"{file.stem}"', '"server-0-0"')
        edit(file, f"level = {HIGHEST_LEVEL}", "level = 1")
        assert read_settings(file).directory == folder / "server-0-0"
        shutil.rmtree(folder / file.stem)
    assert stored_level(folder, need_manifest(folder)).level == 1


@pytest.mark.medium
@pytest.mark.parametrize("name", MOVES)
def test_a_move_that_is_only_in_the_logs_is_migrated(cases, name):
    for state in (cases / name).glob("*/state"):
        shutil.rmtree(state)
    call("upgrade", "--dir", cases / name)
    assert on_disk(cases / name) == of_case(cases / name)


@pytest.mark.medium
def test_an_ignore_file_of_the_user_is_extended(top):
    (file := top / "cluster/.gitignore").write_text("*.pyc\n")
    call("upgrade", "--dir", file.parent)
    assert {"*.pyc", "/admin.token"} < set(file.read_text().splitlines())


@pytest.mark.medium
def test_the_original_is_kept_and_secrets_are_private(top):
    folder = top / "cluster"
    before = contents(folder)
    assert "copied 73 of 73 keys" in call("upgrade", "--dir", folder)
    assert contents(folder / "before-upgrade") == before
    for file in (folder / "admin.token", folder / "cluster.secret", *folder.glob("server-*.toml")):
        assert file.stat().st_mode & 0o777 == 0o600
    with closing(LmdbEngine.open_readonly(folder / "server-1-0/log", storage.LOG_TABLES)) as log, log.read() as txn:
        assert storage.read_log_base(txn)[0].index > 0, "a peer that loses its state would rebuild it without the keys"


@pytest.mark.medium
def test_the_old_rules_give_the_state_that_the_release_has_stored(top, cases):
    def shown(machine):
        held = {number: one for number, one in machine.shards.items() if one.state}
        return {n: (one.state, one.num, [*one.rows()], one.tick, one.horizon, one.sessions) for n, one in held.items()}

    compared = 0
    for directory in (*top.glob("cluster/server-*/"), *cases.glob("move*/server-*/")):
        with ExitStack() as stack:
            peer = old_cluster.read_peer(stack, directory, None)
            shards = 12 if peer.stamp.gid else None
            replayed = OldMachine(None, shards)
            for entry in storage.read_entries(peer.log.txn, 1, peer.applied.index):
                for op in decode_operations(entry.data) if entry.kind is EntryKind.COMMAND else ():
                    replayed.apply(op)
                    compared += 1
            assert shown(replayed) == shown(OldMachine(peer.state, shards)), directory
    assert compared > 500


def test_a_repeated_write_takes_effect_once_also_after_its_session_has_gone():
    machine = OldMachine(None, None)
    first = Operation(1, 1, 0, 0, dumps([1, b"key", b"first", None]))
    machine.apply(first)
    machine.apply(first)
    for client in range(2, 4098):
        machine.apply(Operation(client, 1, 0, 1, dumps([2, b"other", None])))
    machine.apply(first)
    assert 1 not in machine.shards[0].sessions
    assert [*machine.shards[0].rows()] == [(b"key", (1).to_bytes(8) + b"first")]


def test_a_copy_is_served_only_if_it_is_what_its_source_has():
    machine, row = OldMachine(None, 1), (7).to_bytes(8) + b"value"

    def state_after(*command):
        machine.apply(Operation(0, 0, 0, 0, dumps(list(command))))
        return machine.shards[0].state, machine.shards[0].totals.rows

    summary = [1, 8, row_hash(b"key", row).to_bytes(16), 0, bytes(16), 0, 0, b"\0key"]
    assert state_after(17, 0, 1, b"", dumps([b"\0key", row])) == (1, 1)
    assert state_after(18, 0, 1, [*summary[:4], b"other sessions..", *summary[5:]]) == (1, 0)
    assert state_after(17, 0, 1, b"", dumps([b"\0key", row])) == (1, 1)
    assert state_after(17, 0, 1, b"\0key", dumps([b"\0before", row])) == (1, 1)
    assert state_after(18, 0, 1, summary) == (2, 1)


# --- which log counts ------------------------------------------------------------------------------------------------


@pytest.mark.medium
def test_a_longer_log_of_an_older_term_does_not_count(top):
    def diverge(txn):
        term, index = cut_log(txn, 5)
        puts = [Operation(0, 0, 0, 0, dumps([1, b"never/%d" % number, b"", None])) for number in range(12)]
        data = encode_operations(puts)
        storage.append_entries(txn, [Entry(LogId(term, index + n), EntryKind.COMMAND, data) for n in range(1, 500)])

    shutil.rmtree(top / "cluster/server-1-0/state")
    change_log(top / "cluster/server-1-0", diverge)
    call("upgrade", "--dir", top / "cluster")
    assert on_disk(top / "cluster") == of_part(top)


@pytest.mark.medium
def test_what_a_group_survives_is_migrated(top):
    folder = top / "cluster"
    shutil.rmtree(folder / "server-0-0")
    shutil.rmtree(folder / "server-1-1/state")
    flip(folder / "server-1-0/state/data.mdb", b"value ")
    (folder / "server-2-0/log/data.mdb").write_bytes((folder / "server-2-0/log/data.mdb").read_bytes()[:20_000])
    call("upgrade", "--dir", folder)
    assert on_disk(folder) == of_part(top)


@pytest.mark.medium
def test_a_state_that_ends_inside_a_long_value_is_passed_over(top):
    state = top / "cluster/server-1-0/state"
    os.truncate(state / "data.mdb", 72_203)
    assert "cut off" in lmdb_page_findings(state)[0]
    call("upgrade", "--dir", top / "cluster")
    assert on_disk(top / "cluster") == of_part(top)


def recovering(directory):
    def change(txn):
        storage.write_hard_state(
            txn, replace(storage.read_hard_state(txn), mode=VotingMode.RECOVERING, recover_to=LogId(99, 999))
        )

    change_log(directory, change)


def of_another_peer(directory):
    shutil.rmtree(directory)
    shutil.copytree(directory.with_name("server-1-2"), directory)


@pytest.mark.medium
@pytest.mark.parametrize(
    "spoil",
    [
        shutil.rmtree,
        recovering,
        of_another_peer,
        lambda directory: flip(directory / "log/data.mdb", b"just before"),
        lambda directory: change_log(directory, lambda txn: txn.delete("entries", txn.last("entries")[0])),
    ],
    ids=["missing", "recovering", "copy", "flipped", "end-lost"],
)
def test_one_log_of_three_is_refused(top, spoil):
    shutil.rmtree(top / "cluster/server-1-0")
    spoil(top / "cluster/server-1-1")
    said = refused(top / "cluster")
    assert "group 1 needs the logs of 2 peers, and has 1 (server-1-0: it is missing; server-1-1: " in said


def test_a_group_that_is_missing_is_refused(cases):
    shutil.rmtree(cases / "init/server-2-0")
    assert "group 2 has no directory here" in refused(cases / "init")


def test_a_cluster_that_has_lost_all_data_is_not_taken_for_a_new_one(cases):
    for directory in (cases / "kvsrv").glob("server-*/"):
        shutil.rmtree(directory)
    assert "group 0 has no directory here" in refused(cases / "kvsrv")


def test_a_group_from_before_a_move_is_refused(cases):
    """Group 2 has deleted shards that this old copy of group 1 has not got yet."""
    folder = cases / "move.delete.done"
    shutil.rmtree(folder / "server-1-0/state")
    change_log(folder / "server-1-0", lambda txn: cut_log(txn, 10))
    assert "the newest copy of these shards is not here" in refused(folder)


# --- exports ---------------------------------------------------------------------------------------------------------


@pytest.mark.medium
def test_one_export_of_each_group_is_migrated_only_on_request(top):
    for gid in range(3):
        restore_peer(top / f"exports/server-{gid}-1.skv", top / f"restored/server-{gid}-1")
    assert "--accept-loss" in refused(top / "restored")
    assert "writes may be lost: group 2 needs" in call("upgrade", "--dir", top / "restored", "--accept-loss")
    assert on_disk(top / "restored") == of_part(top, "exports")


def test_the_export_of_one_shard_peer_gives_its_keys(top):
    assert WAY_ON in call("inspect", "import", top / "exports/server-2-0.skv", top / "alone/server-2-0")
    assert WAY_ON in call("up", "--detach", "--dir", top / "alone", code=2)
    assert "group 0 has no directory here" in refused(top / "alone")
    call("upgrade", "--dir", top / "alone", "--accept-loss")
    keys, config = of_part(top, "exports")
    own = {key: row for key, row in keys.items() if config["shards"][old_shard_of(key, 12)] == 2}
    assert own
    assert on_disk(top / "alone") == (own, {"num": 1, "shards": [2] * 12})


# --- the number of shards --------------------------------------------------------------------------------------------


@pytest.mark.medium
def test_without_controllers_the_states_say_how_many_shards_there_are(top):
    folder = top / "cluster"
    for directory in folder.glob("server-0-*/"):
        shutil.rmtree(directory)
    edit(folder / "cluster.toml", "shards = 12", "shards = 6")
    call("upgrade", "--dir", folder, "--accept-loss")
    assert need_manifest(folder).shards == 12
    assert on_disk(folder)[0] == of_part(top)[0]


def test_a_number_of_shards_that_is_wrong_or_unknown_is_refused(cases):
    """These peers were killed before they had stored a state: their shards are only in the logs."""
    folder = cases / "init"
    shutil.rmtree(folder / "server-0-0")
    edit(folder / "cluster.toml", "shards = 12", "shards = 6")
    assert "seems to have only 6 shards" in refused(folder, "--accept-loss")
    for file in folder.glob("*.toml"):
        file.unlink()
    assert "the number of shards is not known" in refused(folder, "--accept-loss")


def test_too_many_shards_are_refused_with_the_way_out(cases):
    edit(cases / "init/cluster.toml", "shards = 12", "shards = 16385")
    assert "scan its keys with the first release" in refused(cases / "init")
    with pytest.raises(ClusterError, match="scan its keys"):
        old_cluster._parse_configuration(json.dumps({"Num": 0, "Shards": [0] * 16385, "Groups": {}}))


# --- data in other places --------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_data_elsewhere_is_not_passed_over_and_gets_its_place_named(cases, capsys):
    folder, ssd = cases / "init", cases / "ssd"
    file, own = folder / "server-1-0.toml", folder / "server-1-0"
    shutil.copytree(own, ssd)
    edit(file, 'data = "server-1-0"', 'data = "../ssd"')
    assert f"has its data in {ssd}, but the upgrade reads {own}" in refused(folder)
    shutil.rmtree(own)
    assert f"has its data in {ssd}" in refused(folder, "--accept-loss")
    own.symlink_to("../ssd")
    said = call("upgrade", "--dir", folder)
    assert f"data in {ssd}: before the peer starts, move the old directory away from there, and {own} to" in said
    assert said.count("has its data in") == 1
    advice = f"move it away, and the migrated {own} to its place"
    assert advice in call("upgrade", "--dir", folder, code=3)
    assert serve(file) == 3
    assert advice in capsys.readouterr().err
    ssd.rename(cases / "old")
    own.rename(ssd)
    assert stored_level(folder, need_manifest(folder)) == (HIGHEST_LEVEL, ())


def test_links_stay_valid_and_are_named(cases):
    folder = cases / "kvsrv"
    for name, disk in (("server-1-0", "one"), ("server-2-0/log", "two")):
        (folder / name).rename(cases / disk)
        (folder / name).symlink_to(os.path.relpath(cases / disk, (folder / name).parent))
    said = call("upgrade", "--dir", folder)
    for name, disk in (("server-1-0", "one"), ("server-2-0/log", "two")):
        assert f"{folder / name} was a link to {cases / disk}" in said
        assert (folder / "before-upgrade" / name).samefile(cases / disk)
    assert on_disk(folder) == of_case(folder)


# --- settings --------------------------------------------------------------------------------------------------------


def test_what_the_operator_has_set_stays(top):
    folder = top / "settings"
    for file in folder.glob("*.toml"):
        file.write_text(file.read_text().replace("insecure = false", "insecure = true"))
    file = folder / "server-1-0.toml"
    (port,) = free_ports(1)
    own = f'data = "elsewhere"\nlisten = "0.0.0.0:{port}"\nretain_bases = 4\nlease_reads = true'
    file.write_text(file.read_text().replace('data = "server-1-0"', own))
    assert "nothing is encrypted" in call("upgrade", "--dir", folder)
    found, other = read_settings(file), read_settings(folder / "server-0-0.toml")
    assert (found.directory.name, found.listen) == ("elsewhere", ("0.0.0.0", port))
    assert (found.keep_exports, found.lease_reads, found.secret.encrypt) == (4, True, False)
    assert (found.secret, found.admin) == (other.secret, need_manifest(folder).token.verifier)


@pytest.mark.slow
def test_data_may_come_after_its_settings_were_upgraded(cases, tmp_path):
    folder = cases / "init"
    for directory in folder.glob("server-*/"):
        directory.rename(tmp_path / directory.name)
    assert "there was no data" in call("upgrade", "--dir", folder)
    token = (folder / "admin.token").read_text()
    for directory in tmp_path.glob("server-*"):
        directory.rename(folder / directory.name)
    done = subprocess.run(
        [sys.executable, "-m", "shardkv.tools.serve", folder / "server-1-0.toml"], capture_output=True, text=True
    )
    assert (done.returncode, WAY_ON in done.stderr) == (3, True)
    assert "before-upgrade-2" in call("upgrade", "--dir", folder)
    assert on_disk(folder) == of_case(folder)
    assert (folder / "admin.token").read_text() == token


def test_the_files_of_one_machine_get_no_secret_of_their_own(top):
    (top / "client").mkdir()
    (top / "settings/cluster.toml").rename(top / "client/cluster.toml")
    assert "only a copy of cluster.toml" in refused(top / "client")
    assert "cluster.toml is missing" in refused(top / "settings", code=2)


def test_an_old_directory_does_not_replace_an_upgraded_cluster(cases):
    folder = cases / "kvsrv"
    call("upgrade", "--dir", folder)
    shutil.rmtree(folder / "server-1-0")
    (folder / "before-upgrade/server-1-0").rename(folder / "server-1-0")
    assert "server-0-0 has the current format" in refused(folder)


# --- running clusters, and kills -------------------------------------------------------------------------------------


def test_a_running_peer_is_refused(cases):
    tables = first_release_state_tables(0, with_log=False)
    with closing(LmdbEngine.open(cases / "kvsrv/server-0-0/state", tables, None)):
        assert "server-0-0 is running" in refused(cases / "kvsrv")


def test_copies_of_running_peers_are_refused(cases):
    (address,) = TomlTable.read(cases / "init/cluster.toml").values["groups"]["2"]["addresses"]
    with socket.create_server(parse_address(address)):
        assert f"server-2-0 is running at {address}" in refused(cases / "init")


def test_a_peer_that_starts_during_the_migration_is_refused(cases, monkeypatch):
    (address,) = TomlTable.read(cases / "init/cluster.toml").values["groups"]["2"]["addresses"]
    with socket.socket() as peer:
        peer.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        peer.bind(parse_address(address))
        monkeypatch.setattr("shardkv.tools.migration.verify_new_peers", lambda *arguments: peer.listen())
        assert f"server-2-0 is running at {address}" in refused(cases / "init")


@pytest.mark.parametrize("name", ["init", "kvsrv"])
def test_running_peers_are_refused_although_no_data_is_here(cases, name):
    for directory in (cases / name).glob("server-*/"):
        shutil.rmtree(directory)
    (address,) = TomlTable.read(cases / name / "cluster.toml").values["groups"]["2"]["addresses"]
    with socket.create_server(parse_address(address)):
        assert f"server-2-0 is running at {address}" in refused(cases / name)


def test_the_addresses_in_a_peers_own_file_count(cases):
    folder = cases / "init"
    file = folder / "server-1-0.toml"
    with socket.create_server(("127.0.0.1", 0)) as one, socket.create_server(("127.0.0.1", 0)) as other:
        address, listen = (f"127.0.0.1:{server.getsockname()[1]}" for server in (one, other))
        edit(file, TomlTable.read(file).values["peers"]["0"]["address"], address)
        edit(file, "gid = 1", f'gid = 1\nlisten = "{listen}"')
        assert f"server-1-0 is running at {address}" in refused(folder)
        one.close()
        assert f"server-1-0 is running at {listen}" in refused(folder)
    call("upgrade", "--dir", folder)
    assert need_manifest(folder).groups[1].addresses == (address,)


def test_a_result_that_lacks_a_key_is_not_used(cases, monkeypatch):
    batches = new_peers._batches
    monkeypatch.setattr(new_peers, "_batches", lambda rows: (batch[1:] for batch in batches(rows)))
    assert "the new peers do not have the" in refused(cases / "kvsrv")


def test_a_subfolder_that_cannot_be_listed_stops_it_before_the_build(cases, monkeypatch):
    (inner := cases.resolve() / "kvsrv/logs/inner").mkdir(parents=True)
    monkeypatch.setattr(migration, "_commit", lambda folder: pytest.fail("it has built the new peers"))
    with failing_listing(inner):
        assert "Input/output error" in call("upgrade", "--dir", cases / "kvsrv", code=3)


@pytest.fixture
def taken_out(tmp_path):
    """WORK/old of a run that was killed just before it decided. It has the only original of a peer."""
    old = tmp_path.resolve() / MIGRATION_WORK_DIR_NAME / "old"
    (old / "server-0-0").mkdir(parents=True)
    (old / "server-0-0/data").write_text("original")
    for name in ("cluster.toml", "server-0-0.toml", ".DS_Store", "../result"):
        (old / name).touch()
    return old


def test_a_read_error_does_not_cost_the_original(taken_out, tmp_path):
    with failing_listing(taken_out):
        assert "Input/output error" in call("upgrade", "--dir", tmp_path, code=3)
    migration._roll_back(tmp_path)
    assert contents(tmp_path) == {"server-0-0/data": b"original"}
    assert not taken_out.parent.exists()


def test_a_listing_that_misses_the_original_does_not_cost_it(taken_out, tmp_path, monkeypatch):
    monkeypatch.setattr(migration, "peer_paths", lambda *arguments: [])
    monkeypatch.setattr(migration, "children", lambda folder: [])
    with pytest.raises(OSError, match="not empty"):
        migration._roll_back(tmp_path)
    assert (taken_out / "server-0-0/data").exists()


def test_an_unknown_folder_among_the_originals_is_named_and_kept(taken_out, tmp_path):
    renamed = (taken_out / "server-0-0").rename(taken_out / "server-0-0.bak")
    with pytest.raises(ClusterError, match=r"server-0-0\.bak is in the way"):
        migration.migrate(tmp_path, print)
    assert (renamed / "data").exists()


def one_of_each_phase(kills):
    """While it builds, while it moves the old peers away, when it has decided, and while it moves the new ones in."""
    phases = {}
    for left in kills:
        marks = (f"{MIGRATION_WORK_DIR_NAME}/result", "before-upgrade", "server-0-0")
        phases[tuple((left / mark).exists() for mark in marks)] = left
    return [phases[phase] for phase in ((0, 0, 1), (1, 0, 0), (1, 1, 0), (1, 1, 1))]


@pytest.mark.slow
@pytest.mark.parametrize(
    "chosen", [one_of_each_phase, pytest.param(list, id="every_step", marks=[pytest.mark.system, pytest.mark.long])]
)
def test_it_can_be_killed(cases, tmp_path, chosen):
    folder = cases / "move.copy.done"
    before, wanted = contents(folder), of_case(folder)
    command = [sys.executable, "-m", "tests.releases.killed_everywhere", folder, tmp_path / "kills"]
    subprocess.run(command, cwd=HERE.parent.parent, check=True)
    kills = sorted((tmp_path / "kills").iterdir())
    assert len(kills) > 25
    for left in chosen(kills):
        assert WAY_ON in call("up", "--detach", "--dir", left, code=2)
        call("upgrade", "--dir", left)
        assert on_disk(left) == wanted
        assert contents(left / "before-upgrade") == before
        assert {path.name for path in left.iterdir()} == {path.name for path in folder.iterdir()}


@pytest.mark.medium
def test_writes_after_a_kill_are_not_lost(cases):
    """The result was complete, but the old release went on before the next try."""
    folder = cases / "kvsrv"
    migration._build_new_data_in_work_dir(folder, lambda step: None, False)

    def put(txn):
        *_, (last, *_) = storage.read_entries(txn)
        data = encode_operations([Operation(0, 0, 0, 0, dumps([1, b"late", b"write", None]))])
        storage.append_entries(txn, [Entry(LogId(last.term, last.index + 1), EntryKind.COMMAND, data)])

    for gid in (1, 2):
        change_log(folder / f"server-{gid}-0", put)
    call("upgrade", "--dir", folder)
    assert on_disk(folder)[0] == {**of_case(folder)[0], b"late": (b"write", 1)}


# --- every command names the way on ----------------------------------------------------------------------------------

ON_A_CLUSTER = ("up --detach", "down", "status", "get a", "put a b", "ctrl query", "token list", "group add 3")
ON_A_PEER = (
    "info",
    "log",
    "follow",
    "get a",
    "scan",
    "sessions",
    "history a",
    "replay --to-index 1",
    "verify",
    "timeline",
)
ON_A_PEER += ("export new", "copy new", "repair new", "repair new --unsafe")


def test_commands_on_a_cluster_name_the_way_on(top):
    before = contents(top)
    for command in (*ON_A_CLUSTER, "peer start server-1-0", "peer replace server-1-0"):
        (said,) = call(*command.split(), "--dir", top / "cluster", code=2).splitlines()
        assert f"{WAY_ON} {top / 'cluster'}" in said
    assert contents(top) == before


def test_serve_names_the_way_on(top, capsys):
    assert serve(top / "settings/server-1-0.toml", new=True) == 2
    assert WAY_ON in capsys.readouterr().err


def test_inspect_names_the_way_on(cases, monkeypatch):
    monkeypatch.chdir(cases)
    before = contents(cases)
    asked = [(command, "init/server-1-0") for command in ON_A_PEER]
    for command, peer in (*asked, ("verify", "kvsrv/server-0-0"), ("repair new", "init/server-0-0")):
        verb, *rest = command.split()
        assert WAY_ON in call("inspect", verb, peer, *rest, code=3).splitlines()[0], command
    assert contents(cases) == before


@pytest.mark.medium
def test_an_old_export_is_no_start_for_a_replay(top, cases):
    call("upgrade", "--dir", cases / "kvsrv")
    export = ("--export", top / "exports/server-1-0.skv")
    said = call("inspect", "replay", cases / "kvsrv/server-1-0", "--to-index", 1, *export, code=3)
    assert "server-1-0.skv is of the first release" in said


def test_a_running_old_peer_is_recognised_by_its_answer():
    with pytest.raises(FrameError, match=WAY_ON):
        decode_welcome(dumps([MAGIC, 2, 1, "another protocol"]))


async def test_an_old_kvsrv_is_not_opened_as_a_folder(cases):
    with pytest.raises(shardkv.Refused, match=WAY_ON):
        async with shardkv.open(cases / "kvsrv/server-0-0"):
            pass
