"""`shardkv serve` without a settings file: its options, variables and secrets, and what it does with its directory."""

from __future__ import annotations

import re
import shutil
from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest
import trio
from click.testing import CliRunner

from shardkv.machine.group_machine import GroupMachine
from shardkv.peer import raft_replica
from shardkv.peer.disk import open_disk
from shardkv.peer.ports import builtin_token_roles
from shardkv.peer.waiting import NotServingStandIn
from shardkv.raftlog.net.access import Role, Token, token_id
from shardkv.raftlog.net.base import Denied
from shardkv.raftlog.net.tcp_client import TcpRpcClient
from shardkv.raftlog.types import LogId, VotingMode
from shardkv.store.engine import StoreError
from shardkv.tools import serve
from shardkv.tools.cli.main import cli
from shardkv.tools.cluster.files.peer_directory import has_no_peer_data, with_disk_incarnation
from shardkv.tools.cluster.files.peer_options import settings_from_options
from shardkv.tools.cluster.files.setting_table import SETTINGS_BY_FILE_KIND, FileKind, env_var_name
from shardkv.tools.cluster.files.token_files import read_token
from shardkv.tools.cluster.files.toml_file import SettingsError
from shardkv.tools.cluster.procedures import empty_peer
from shardkv.tools.cluster.processes import free_ports
from shardkv.tools.cluster.remote.peer_calls import peer_statuses
from shardkv.tools.inspect.cluster import remote
from tests.reference.pages import ROOT

OLD, NEW, ADMIN = (Token(bytes([byte]) * 32) for byte in (1, 2, 3))


@pytest.fixture
def variables(tmp_path: Path) -> dict[str, str]:
    for name, token in (("secret", OLD), ("admin", ADMIN)):
        (tmp_path / f"..{name}").write_text(f"{token.text}\r\n")
        (tmp_path / f"..{name}").chmod(0o440)
        (tmp_path / name).symlink_to(f"..{name}")
    controller, *peers = (f"127.0.0.1:{port}" for port in free_ports(4))
    given = {"cluster": "12" * 16, "gid": "1", "peers": ",".join(peers), "controllers": controller}
    given |= {"data": f"{tmp_path}/data", "secret_file": f"{tmp_path}/secret", "admin_file": f"{tmp_path}/admin"}
    return {env_var_name(key): value for key, value in given.items()}


def test_all_peers_come_to_the_same_members_and_an_option_overrides_its_variable(variables) -> None:
    variables |= {"SHARDKV_HEAL": "True", "SHARDKV_FOUND": "cluster", "SHARDKV_PORT": "tcp://127.0.0.1:1"}
    first, warnings = settings_from_options({}, variables, "kv-7-0")
    second, _ = settings_from_options({"found": "", "shards": "5"}, variables, "kv-2.kv.svc-9")
    assert (first.name, first.found, first.heal, first.shards, any(warnings)) == (
        "server-1-0",
        "cluster",
        True,
        12,
        False,
    )
    assert (second.name, second.found, second.shards, second.listen) == ("server-1-2", "", 5, first.peers[2])
    assert (first.secret, first.admin, first.membership) == (OLD, ADMIN.verifier, second.membership)
    assert first.incarnation == 257819221227757  # disks have it, so it must never change
    assert settings_from_options({"incarnations": "7, 8,9", "peer": "1"}, variables, "kv-0")[0].incarnation == 8


@pytest.mark.parametrize("text", ['"/volume/data"', " '/volume/data'"])
def test_a_quoted_data_path_is_refused_unless_the_data_is_there(variables, tmp_path, monkeypatch, text) -> None:
    monkeypatch.chdir(tmp_path)
    variables["SHARDKV_DATA"], directory = text, tmp_path / text.strip()
    for made in (tmp_path, directory):
        made.mkdir(parents=True, exist_ok=True)
        with pytest.raises(SettingsError, match=r"SHARDKV_DATA\): begins with a quote.*: remove the quotes"):
            settings_from_options({}, variables, "kv-0")
    (directory / "log").mkdir()
    settings, warnings = settings_from_options({}, variables, "kv-0")
    assert settings.directory == directory.resolve() and "begins with a quote" in warnings[-1]


def test_the_limits_of_the_page_are_accepted(variables) -> None:
    (text,) = re.findall(r"`(connections_max=.*?)`", (ROOT / "docs/reference/settings.md").read_text())
    assert settings_from_options({}, variables | {"SHARDKV_LIMITS": text}, "kv-0")[0].limits["clients_max"] == 4096


@pytest.mark.parametrize("founder", range(3))
def test_an_added_peer_accepts_the_incarnations_of_its_group_though_a_founder_is_gone(variables, founder) -> None:
    given = settings_from_options({}, variables, "kv-0")[0].incarnations[founder] + 7
    peers = "127.0.0.1:1, 127.0.0.1:2, 5=127.0.0.1:3, 6=127.0.0.1:4"
    settings = settings_from_options({"peers": peers, "controllers": peers}, variables, "kv-2")[0]
    assert (settings.name, settings.listen[1], settings.controllers[2]) == ("server-1-5", 3, "127.0.0.1:3")
    assert settings.ancestors.is_near(given) and settings.lowest_incarnation(6) <= given
    raft_replica.create_peer_directory(replace(settings, incarnations={5: given}), recover_to=LogId(2, 9))
    assert with_disk_incarnation(settings).incarnation == given
    with pytest.raises(StoreError, match="two groups"):
        with_disk_incarnation(settings_from_options({"peers": peers, "incarnations": "1,2,3,3"}, variables, "kv-2")[0])


def test_no_variable_looks_like_one_that_kubernetes_sets_for_a_service() -> None:
    assert not [
        row
        for row in SETTINGS_BY_FILE_KIND[FileKind.OPTIONS]
        if re.search(r"_PORT(_|$)|_SERVICE_HOST$", env_var_name(row.key))
    ]


@pytest.mark.parametrize(
    ("given", "told"),
    [
        ({"cluster": ""}, "--cluster (or SHARDKV_CLUSTER): is missing"),
        ({"gid": "one"}, 'must be an integer of 0..2147483647, not "one"'),
        ({"peer": ""}, """the host's name "kv" does not end with -NUMBER"""),
        ({"peer": "3"}, "has 3 addresses, and so none for peer 3"),
        ({"peers": "a:1,a:1"}, "two peers have the same address"),
        ({"peers": "a:1,0=b:1"}, "has two addresses for peer 0"),
        ({"peers": "a:1,5=b:1", "found": "group"}, "a new group has the peers 0, 1 and so on"),
        ({"limits": "clients_max=2000"}, "SHARDKV_LIMITS): clients_max must be 0..959 (below connections_max)"),
        ({"limits": "clients_max"}, "clients_max: must be an integer"),
        ({"limits": "client_max=5"}, "--limits (or SHARDKV_LIMITS): client_max"),
        ({"limits": OLD.text}, "--limits (or SHARDKV_LIMITS)"),
        ({"heal": "on"}, "must be true or false"),
        ({"found": "true"}, "must be one of cluster, group"),
        ({"incarnations": "1,2"}, "must be 3 numbers"),
        ({"listen": "0.0.0.0:1"}, "this needs a certificate"),
        ({"lease_reads": "1", "election_timeout_ms": "900"}, "--lease-reads (or SHARDKV_LEASE_READS): cannot be used"),
        ({"secret_file": OLD.text}, "looks like a token"),
        ({"secret_file": "missing"}, "there is no such file"),
        ({"secret_file": "-"}, "standard input cannot be used"),
        ({"admin_file": "-"}, "standard input cannot be used"),
    ],
)
def test_a_wrong_option_is_told_in_one_line(variables, given, told) -> None:
    with pytest.raises(SettingsError, match=re.escape(told)) as error:
        settings_from_options({"peer": "0", **given}, variables, "kv")
    assert OLD.text not in str(error.value)


@pytest.mark.parametrize(
    ("text", "told"),
    [
        ("\n", "not 0 words"),
        (f"{OLD.text}\n" * 3, "not 3 words"),
        (OLD.text[1:], "64 hex digits"),
        (f"{OLD.text}\ntls:{NEW.text}", "the same word"),
        (ADMIN.text, "not the operator's token"),
    ],
)
def test_a_wrong_file_of_secrets_is_told(variables, tmp_path, text, told) -> None:
    (tmp_path / "other").write_text(text)
    with pytest.raises(SettingsError, match=told):
        settings_from_options({"secret_file": f"{tmp_path}/other"}, variables, "kv-0")


def test_commands_read_the_file_of_the_secret_while_it_has_two(tmp_path) -> None:
    for name in ("cluster.secret", "admin.token"):
        (tmp_path / name).write_text(f"{OLD.text}\n{NEW.text}\n")
    assert read_token(tmp_path / "cluster.secret") == OLD
    (tmp_path / "cluster.secret").write_text(f"{OLD.text}\n{NEW.text}0\n")
    for name in ("cluster.secret", "admin.token"):
        with pytest.raises(SettingsError, match="64 hex digits"):
            read_token(tmp_path / name)


@pytest.mark.parametrize("words", [["x.toml", "--heal"], ["--new"]])
def test_a_file_and_options_do_not_mix(words) -> None:
    done = CliRunner().invoke(cli, ["serve", *words])
    assert done.exit_code == 2 and "settings file" in done.stderr


async def test_a_waiting_peer_takes_both_secrets_and_tells_inspect_why(
    variables, tmp_path, monkeypatch, nursery
) -> None:
    (tmp_path / "two").write_text(f"{OLD.text}\n{NEW.text}\n")
    (tmp_path / "two").chmod(0o644)
    settings, warnings = settings_from_options({"secret_file": f"{tmp_path}/two"}, variables, "kv-0")
    assert "other users may read it" in warnings[0]
    assert {builtin_token_roles(settings).find(token_id(one.verifier))[1] for one in (OLD, NEW)} == {Role.PEER}
    waiting, address, empty = (
        NotServingStandIn(replace(settings, secret=NEW), lambda event: None),
        settings.address_of(0),
        {},
    )
    await waiting.open(nursery)
    waiting.set_reason("of this")
    async with TcpRpcClient(token=settings.secret) as rpc:
        assert await peer_statuses(rpc, {"it": address}, 30, empty=empty) == {} and empty["it"].peer == 0
        with pytest.raises(Denied):  # who borrows the client does not get the second secret
            await peer_statuses(rpc.with_secret(bytes(32)), {"it": address}, 30)
    monkeypatch.setenv("SHARDKV_TOKEN", ADMIN.text)
    with pytest.RaisesGroup(
        pytest.RaisesExc(remote.ViewRefused, match="its directory is empty: of this"), allow_unwrapped=True
    ):
        await remote.relay_answer(["info"], address)


@pytest.mark.parametrize("at", [None, LogId(2, 9)])
@pytest.mark.parametrize("databases", [0, 1])
async def test_a_peer_that_is_killed_while_it_makes_its_disk_is_empty_or_starts_without_a_vote(
    variables, monkeypatch, at, databases
) -> None:
    settings, create, made = settings_from_options({}, variables, "kv-0")[0], raft_replica.LmdbEngine.create, []
    (settings.directory / "lost+found").mkdir(parents=True)

    async def agreed(settings, on_event, still_empty):
        return replace(settings, incarnations={**settings.incarnations, 0: settings.incarnation + bool(at)}), at

    def dies(path, *args, **options):
        create(path, *args, **options)
        made.append(path)
        if len(made) > databases:
            path.rename(path.with_suffix(".new"))
            raise StoreError("killed")

    with monkeypatch.context() as patched, pytest.RaisesGroup(StoreError):
        patched.setattr(empty_peer, "wait_until_may_create_data", agreed)
        patched.setattr(raft_replica.LmdbEngine, "create", dies)
        await empty_peer.create_data_when_allowed(settings, print, trio.Event())
    assert has_no_peer_data(settings.directory) == (not databases)
    if databases:
        disk = open_disk(settings.directory, with_disk_incarnation(settings).stamp("log"), GroupMachine(12), 0)
        disk.log.close()
        disk.state.close()
        assert disk.initial.hard.mode is (VotingMode.RECOVERING if at else VotingMode.FORMING)


@pytest.mark.parametrize("answer", [None, LogId(2, 9)])
async def test_a_disk_that_is_put_back_while_the_peer_waits_is_not_touched(variables, monkeypatch, answer) -> None:
    settings, stop, asked = settings_from_options({"heal": "1"}, variables, "kv-0")[0], trio.Event(), []

    async def meanwhile(rpc, settings, waiting):
        asked.append((settings.directory / "state").mkdir())
        if answer is None:
            raise empty_peer._MustWait("no majority")
        return settings, answer

    monkeypatch.setattr(empty_peer, "_try_to_found_heal_or_join", meanwhile)
    with trio.fail_after(60):
        assert not await empty_peer.create_data_when_allowed(
            settings, lambda e: e["text"] == empty_peer.DIRECTORY_FILLED_MESSAGE and stop.set(), stop
        )
    assert len(asked) == 1 and [one.name for one in settings.directory.rglob("*")] == ["state"]


@pytest.mark.parametrize("left", ["state", "notes.txt", ".old", "lost+found"])
async def test_a_directory_with_anything_in_it_is_not_healed(variables, left) -> None:
    settings = settings_from_options({"heal": "1", "found": "group"}, variables, "kv-0")[0]
    raft_replica.create_peer_directory(settings)
    shutil.rmtree(settings.directory / "log")
    (settings.directory / "state").rename(settings.directory / left)
    run = partial(
        serve._open_and_run_peer,
        serve._peer_run_and_create_functions(settings)[0],
        None,
        settings,
        on_event=lambda event: None,
    )
    with trio.fail_after(60), pytest.raises(StoreError, match=f"not empty: it has .*{re.escape(left)}"):
        await run(stop=trio.Event())
    assert [one.name for one in settings.directory.iterdir()] == [left]
