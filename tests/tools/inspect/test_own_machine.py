"""A user's own state machine is shown as what it is, although its commands may look like ours."""

from __future__ import annotations

import itertools
import json
import re
import shutil
from pathlib import Path

import pytest
import trio

from shardkv import disks
from shardkv.testing import SimpleMachine
from shardkv.tools.testkit.sim_cluster.directories import write_directories
from shardkv.tools.testkit.sim_cluster.group import SimGroup
from shardkv.tools.testkit.sim_cluster.world import simulate
from shardkv.wire.protocol import Delete, DeleteShard, Put, encode_command
from tests.support.disks import FIRST, put_current_config
from tests.tools.inspect.helpers import browser_data, run

pytestmark = [pytest.mark.medium, pytest.mark.usefixtures("reads_in_process")]

LOOKALIKES = (Put(b"ticket", b"ann", 0), Delete(b"ticket", 1), put_current_config(FIRST, 0), DeleteShard(0, 1))
COMMANDS = [*map(encode_command, LOOKALIKES), b"take"]


class Last(SimpleMachine):
    tables = ("last",)

    def execute(self, txn, command):
        txn.put("last", b"command", command)
        return b"ok"


def write_group(folder: Path, gid: int, machine: type[Last] = Last) -> Path:
    async def body(world):
        group = SimGroup(world, gid, 3, machine)
        group.start()
        for command in COMMANDS:
            await group.client().call(command)
        await trio.sleep(60)
        write_directories([group], folder)

    simulate(body)
    return folder


@pytest.fixture(scope="module", params=[0, 1])
def group(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Real peers are in group 0, like controllers, and simulated ones in group 1, like a shard group."""
    return write_group(tmp_path_factory.mktemp("own"), request.param)


def first_peer(group: Path) -> Path:
    return min(path for path in group.glob("server-*") if path.is_dir())


def command_names(place: Path, *options: str) -> list[str]:
    code, out, err = run("log", place, *options, "--json")
    assert code == 0, err
    return [one["command"] for row in map(json.loads, out.splitlines()) for one in row.get("operations", ())]


def test_the_log_never_reads_its_commands_as_ours(group: Path) -> None:
    for place in (group, first_peer(group)):
        assert command_names(place) == ["custom"] * len(COMMANDS)
        assert command_names(place, "--kind", "put") == command_names(place, "--key", "ticket") == []
        assert "custom command: take" in run("log", place)[1] and "take" not in run("log", place, "--redact")[1]
        stats = json.loads(run("log", place, "--stats", "--json")[1])
        assert [row["name"] for row in stats["kinds"]["rows"]] == ["custom"] and not stats["keys"]["rows"]
    assert run("log", first_peer(group), "--outcomes")[0] == 3


def test_a_peer_without_its_state_is_known_by_the_others(group: Path, tmp_path: Path) -> None:
    peer = first_peer(shutil.copytree(group, tmp_path / "copy"))
    shutil.rmtree(peer / "state")
    assert command_names(peer) == ["custom"] * len(COMMANDS)


def test_the_verdict_on_a_lost_majority_names_no_controllers(group: Path, tmp_path: Path) -> None:
    for log in sorted(shutil.copytree(group, tmp_path / "copy").glob("server-*/log"))[:2]:
        shutil.rmtree(log)
    code, out, _ = run(tmp_path / "copy")
    assert code == 1 and "log/ is missing" in out and not re.search("controllers|ctrl renew", out), out


def test_python_gets_the_bytes_of_its_commands(group: Path) -> None:
    opened = disks.open(group)
    operations = [one for entry in opened.peers[first_peer(group).name].entries() for one in entry.operations]
    assert [(one.command, one.keys, one.data) for one in operations] == [("custom", (), data) for data in COMMANDS]
    with pytest.raises(disks.DiskError, match="no controller"):
        opened.configurations()


def test_a_healthy_group_is_fine_and_has_no_configuration(group: Path) -> None:
    for words in ([], ["verify"], ["timeline"], ["diff"]):
        code, out, err = run(*words, group)
        assert code == 0 and not re.search("controller|configuration|shard ", out + err), (words, out, err)


def test_the_verdict_finds_states_that_differ(tmp_path: Path) -> None:
    counter = itertools.count()

    class Unsteady(Last):
        def execute(self, txn, command):
            return super().execute(txn, b"%d" % next(counter))

    verdict = disks.open(write_group(tmp_path, 1, Unsteady)).verdict()
    assert verdict.result == "faulty" and any("different states" in one.text for one in verdict.findings)


def test_the_page_shows_neither_controllers_nor_keys(group: Path, tmp_path: Path) -> None:
    run(group, "--html", page := tmp_path / "page.html")
    rest, entries = browser_data(page)
    assert "custom command: take" in str(entries) and "put ticket" not in str(entries)
    assert "Controllers" not in page.read_text() + str(rest)
    assert rest["configs"] is None  # with an empty list, the page says that the controllers' disks do not show one


def test_questions_about_keys_name_the_machine(group: Path) -> None:
    for words in (["history"], ["scan", "--at", "end"]):
        code, out, err = run(*words, group)
        assert (code, out) == (3, "") and err.count("state machine of your own") == 1 and "shard " not in err, err


def test_it_has_no_history_of_configurations(group: Path) -> None:
    code, _, err = run("config-history", group)
    assert code == 2 and "state machine of your own" in err


def test_lost_vouches_only_for_a_whole_group_with_one_history(group: Path, tmp_path: Path) -> None:
    assert run("lost", group)[:2] == (0, "These disks hold no committed write that the cluster has lost.\n")
    assert run("lost", first_peer(group))[0] == 3

    copy = shutil.copytree(group, tmp_path / "copy")
    code, out, _ = run("lost", group, first_peer(copy))
    assert code == 3 and "was not compared" in out, out

    counter = itertools.count()

    class Unsteady(Last):
        def execute(self, txn, command):
            return super().execute(txn, b"%d" % next(counter))

    gid = disks.open(group).peers[first_peer(group).name].gid
    code, out, _ = run("lost", write_group(tmp_path / "unsteady", gid, Unsteady))
    assert code == 3 and f"which state of group {gid} is right" in out, out
