"""What commands and peers load and read when they start. Scripts and crash tests start them hundreds of times."""

import os
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from shardkv.places import CA_FILE, MANIFEST_FILE, SECRET_FILE, TOKEN_FILE
from shardkv.tools.cluster import processes
from shardkv.tools.cluster.files.manifest import MIGRATION_WORK_DIR_NAME, ManifestCache
from shardkv.tools.cluster.files.settings import need_manifest, write_manifest
from shardkv.tools.cluster.files.token_files import new_token
from shardkv.tools.cluster.files.toml_file import SettingsError
from shardkv.tools.cluster.layout import Layout
from shardkv.tools.cluster.local import LocalCluster
from shardkv.tools.inspect.verbs import VERBS

pytestmark = pytest.mark.real_starts

TELLING = """
import atexit, gc, sys
from shardkv.tools.cli.main import main
searches = lambda: sum(generation["collections"] for generation in gc.get_stats())
before = searches()
atexit.register(lambda: print(searches() - before, *sys.modules, file=sys.stderr))
main()
"""
"""The command. Its last line says how often it has looked for garbage, and names its modules."""
OF_A_PEER = {"lmdb", "shardkv.raftlog.node", "shardkv.raftlog.state", "shardkv.peer.host"}


def shardkv(folder: Path, *words: str, code: int = 0) -> tuple[int, set[str]]:
    command = [sys.executable, "-P", "-c", TELLING, *words, "--dir", str(folder)]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == code, done.stderr
    searches, *modules = done.stderr.splitlines()[-1].split()
    return int(searches), set(modules)


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """A running cluster. The logs of its peers name each module that they load themselves."""
    folder = tmp_path_factory.mktemp("start") / "data"
    command = [sys.executable, "-P", "-m", "shardkv", "up", "--detach", "--dir", str(folder)]
    try:
        subprocess.run(
            [*command, "--ctrl-peers=1", "--replicas=1"],
            env={**processes.child_environment(), "PYTHONPROFILEIMPORTTIME": "1"},
            capture_output=True,
            check=True,
        )
        shardkv(folder, "put", "there", "yes")
        yield folder
    finally:
        shardkv(folder, "down")


@pytest.mark.process
@pytest.mark.parametrize(("words", "code"), [("get there", 0), ("get missing", 1), ("put other 1", 0)])
def test_a_get_or_a_put_loads_little_more_than_the_client(folder: Path, words: str, code: int) -> None:
    searches, modules = shardkv(folder, *words.split(), code=code)
    ours = {name for name in modules if name.startswith("shardkv.")}
    assert not modules & {*OF_A_PEER, "rich", "shardkv.tools.cluster.local", "shardkv.tools.cluster.remote.peer_calls"}
    assert not [name for name in ours if name.startswith(("shardkv.machine", "shardkv.ctrler"))]
    assert len(ours) <= 87, sorted(ours)
    assert searches == 0


@pytest.mark.process
@pytest.mark.parametrize(("words", "code"), [("status --json", 0), ("ctrl join 2", 2), ("ctrl status --json", 0)])
def test_a_command_that_only_calls_peers_loads_no_peer(folder: Path, words: str, code: int) -> None:
    assert not shardkv(folder, *words.split(), code=code)[1] & OF_A_PEER


@pytest.mark.process
def test_a_forked_peer_finds_our_modules_loaded(folder: Path) -> None:
    logs = [path.read_text() for path in (folder / "logs").iterdir()]
    loaded = [line for log in logs for line in log.splitlines() if line.startswith("import time:")]
    assert len(logs) == 3 and not [line for line in loaded if "shardkv" in line or "tomllib" in line]


def loaded_by(module: str) -> set[str]:
    command = [sys.executable, "-P", "-c", f"import sys, {module}; print(*sys.modules)"]
    return set(subprocess.run(command, capture_output=True, text=True, check=True).stdout.split())


@pytest.mark.medium
@pytest.mark.process
def test_a_controller_loads_what_an_emergency_needs_but_no_client_of_keys() -> None:
    modules = loaded_by("shardkv.ctrler.process")
    assert modules >= {"shardkv.peer.rescue", "shardkv.store.rescue", "shardkv.peer.cut_entries", "shardkv.shell"}
    assert not modules & {"shardkv.client.api", "shardkv.redis.server"}


@pytest.mark.medium
@pytest.mark.process
@pytest.mark.parametrize("module", ["cli.inspect.group_commands", "inspect.verdict.run_checks"])
def test_inspect_leaves_the_slow_imports_to_its_readers(module: str) -> None:
    assert not loaded_by(f"shardkv.tools.{module}") & {"trio", "shardkv.store.lmdb_engine", "shardkv.peer.settings"}


@pytest.mark.medium
@pytest.mark.process
def test_the_readers_of_inspect_load_neither_trio_nor_a_peer() -> None:
    queries = {f"shardkv.tools.inspect.{spec.function.partition(':')[0]}" for spec in VERBS.values()}
    for_controllers = ("shardkv.ctrler.routing", "shardkv.ctrler.record_table")
    assert not loaded_by(", ".join([*queries, *for_controllers])) & {"trio", "shardkv.raftlog.node"}


@pytest.mark.medium
@pytest.mark.process
def test_inspect_starts_its_fork_server_before_it_loads_the_subcommand(tmp_path: Path) -> None:
    program = (
        "import sys; from shardkv.tools.cli.main import main; "
        "sys.addaudithook(lambda event, _: event == 'subprocess.Popen' and print(*sys.modules)); main()"
    )
    command = [sys.executable, "-P", "-c", program, "inspect", "verify", str(tmp_path)]
    modules = subprocess.run(command, capture_output=True, text=True, check=False).stdout.split()
    assert "shardkv.tools.cli.inspect.commands" in modules
    assert "shardkv.tools.cli.inspect.verdict_commands" not in modules


@pytest.mark.medium
@pytest.mark.process
def test_the_redis_port_loads_at_its_start_what_its_client_would_load_later() -> None:
    assert "shardkv.client.compare" in loaded_by("shardkv.redis.server")


def test_the_addresses_of_all_peers_cost_one_reading_of_the_manifest(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    write_manifest(tmp_path, Layout().local_manifest())
    cluster, read, really_read = LocalCluster(tmp_path), [], ManifestCache.read
    expected = [(name, cluster.address(name)) for name in cluster.manifest.names()]
    monkeypatch.setattr(ManifestCache, "read", lambda cache: read.append(cache) or really_read(cache))
    assert list(cluster.addresses().items()) == expected and len(read) == 1
    assert list(cluster.addresses(1).items()) == expected[3:6]


def test_the_manifest_is_parsed_again_after_each_change_and_only_then(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for variable in ("SHARDKV_TOKEN", "SHARDKV_CA"):
        monkeypatch.delenv(variable, raising=False)
    write_manifest(tmp_path, replace(Layout().local_manifest(), shards=12))
    cluster, file = LocalCluster(tmp_path), tmp_path / MANIFEST_FILE

    def edit_within_one_tick() -> None:
        before = file.stat()
        file.write_text(file.read_text().replace("shards = 12", "shards = 13"))
        os.utime(file, ns=(before.st_atime_ns, before.st_mtime_ns))

    for change in (
        edit_within_one_tick,
        lambda: (tmp_path / SECRET_FILE).write_text(new_token().text),
        lambda: (tmp_path / TOKEN_FILE).write_text(new_token().text),
        (tmp_path / TOKEN_FILE).unlink,
        lambda: monkeypatch.setenv("SHARDKV_TOKEN", new_token().text),
        (tmp_path / CA_FILE).touch,
    ):
        before = cluster.manifest
        assert cluster.manifest is before
        change()
        assert cluster.manifest is not before and cluster.manifest == need_manifest(tmp_path)
    (tmp_path / MIGRATION_WORK_DIR_NAME).mkdir()
    with pytest.raises(SettingsError, match="its upgrade is not finished"):
        cluster.addresses()


def test_the_last_free_ports_are_found_and_none_twice(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv(processes.PORT_SLICE_ENV_VAR, raising=False)
    monkeypatch.setattr(processes, "PEER_PORT_RANGE", range(100, 140))
    monkeypatch.setattr(processes, "port_is_free", lambda host, port: port in (100, 110, 120, 130))
    assert sorted(processes.free_ports(3, frozenset({110}))) == [100, 120, 130]
    with pytest.raises(processes.ProcessError, match="fewer than 5 free ports"):
        processes.free_ports(5)
