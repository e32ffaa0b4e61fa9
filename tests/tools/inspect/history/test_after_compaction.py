"""A compaction changes no answer, and an answer without the recent past names its gap."""

from __future__ import annotations

import json
import shutil
from contextlib import closing
from dataclasses import replace
from itertools import takewhile
from pathlib import Path

import pytest
import trio

from shardkv import disks
from shardkv.peer.past_format import FlushUndoRecord
from shardkv.raftlog.net.access import Role, Token
from shardkv.tools.cli.inspect.commands import INSPECT_COMMAND_SECTIONS
from shardkv.tools.demos.stories import STORY_NODE_LIMITS
from shardkv.tools.inspect.cluster import group_history
from shardkv.tools.inspect.cluster.sibling_peers import PeerWithSiblings
from shardkv.tools.inspect.queries.follow_log import follow
from shardkv.tools.inspect.queries.range_checksums import range_checksums
from shardkv.tools.testkit.sim_cluster.cluster import SimCluster
from shardkv.tools.testkit.sim_cluster.directories import write_directories
from shardkv.tools.testkit.sim_cluster.world import simulate
from tests.tools.inspect.helpers import browser_data, read_in_process, run

pytestmark = pytest.mark.slow


def play(folder: Path, value: bytes = b"paid", ends: int = 1, final: bytes = b"") -> float:
    """Writes `before` and `after` a compaction. Returns a time at which "order" existed."""

    async def body(world) -> float:
        limits = replace(STORY_NODE_LIMITS, keep_bytes=0, behind_bytes=0)
        cluster = SimCluster(world, replicas=2, shards=2, service=True, limits=limits)
        for gid in (0, 1, 2):
            cluster.group(gid).start()
        ctrl, kv = cluster.controller_client(), cluster.client()
        await ctrl.init({gid: cluster._servers(gid) for gid in (1, 2)}, deadline_s=30.0)
        await ctrl.grant("cron", Token(bytes(32)), Role.WRITE)
        await ctrl.withdraw("cron")
        await cluster.kill("server-0-0")
        await ctrl.leave([2])
        await cluster.start("server-0-0")
        await kv.put("order", value)
        await trio.sleep(1)
        at = world._wall_ms("model") / 1000
        await trio.sleep(1)
        await kv.delete("order")
        for _ in range(ends):
            await kv.put("last", final or value)
        await trio.sleep(5)
        write_directories(cluster._raft_groups(), folder / "before")
        for node in (peer.node for group in cluster._raft_groups() for peer in group.peers.values()):
            with trio.fail_after(10):
                while node.status().base != (last := node.status().last):
                    node.compact_to(last.index, False)  # `cluster.snapshot` would add an entry
                    await trio.sleep(0.1)
        write_directories(cluster._raft_groups(), folder / "after")
        return at

    return simulate(body, seed=1)


@pytest.fixture(scope="module")
def played(tmp_path_factory: pytest.TempPathFactory):
    at = play(folder := tmp_path_factory.mktemp("history"))
    for name, pasts in (("one", "server-*-0/past"), ("none", "*/past")):
        for past in shutil.copytree(folder / "after", folder / name).glob(pasts):
            shutil.rmtree(past)
    with read_in_process():
        yield folder, at


QUESTIONS = {  # the words, the keys to compare, and the words for a gap if it can change the answer
    "log": ("log {}", "gid index term text operations fate", "are compacted"),
    "log of a peer": ("log {}/server-1-1 --from 1", "index text operations", "are compacted"),
    "log of the peer without a past": ("log {}/server-1-0 --from 1", "index text operations", "are compacted"),
    "history of that peer": ("history {}/server-1-0 order", "index text outcome by", "are compacted"),
    "replay of that peer": ("replay {}/server-1-0 --to-index 5", "at state_hash", "cannot be reached"),
    "history": ("history {} order", "index text outcome by", "are compacted"),
    "timeline": ("timeline {}", "time_ms peer kind text", "are compacted"),
    "config-history": ("config-history {}", "num posted_ms in_force_ms source moves", "are compacted"),
    "shiviz": ("shiviz {}", "host event", "are compacted"),
    "get": ("get {} order --at {1}", "key value", "the earliest time"),
    "scan": ("scan {} --at {1}", "key value", "the earliest time"),
    "replay": ("replay {}/server-1-1 --to-index 5", "at state_hash", "cannot be reached"),
    "sessions": ("sessions {}/server-1-1", "client replies", None),
    "info": ("info {}", "name last config_committed", None),
    "diff": ("diff {} --group 1", "lasts findings first_difference", "are compacted"),
    "undo": ("undo {0} {2}", "key outcome saved", "no longer keeps"),
    "lost": ("lost {}", "count", None),
    "verdict": ("verdict {}", "result configuration", "are compacted"),
    "verify": ("verify {}", "", "are compacted"),
}
COPIES = {
    "export": "export {0} {1}.x; import {1}.x {1} --same-cluster",
    "copy": "copy {0} {1}",
    "repair": "repair {0} {1}",
}


def test_every_verb_is_asked() -> None:
    lines = [*(words for words, _, _ in QUESTIONS.values()), *";".join(COPIES.values()).split(";"), "follow"]
    assert {line.split()[0] for line in lines} == {
        verb for section in INSPECT_COMMAND_SECTIONS.values() for verb in section
    }


@pytest.mark.parametrize("way", COPIES)
def test_a_copy_has_the_same_history_or_names_the_gap(played, way: str, tmp_path: Path) -> None:
    for name in ("before", "after", "one"):
        (new := tmp_path / name / "server-1-0").parent.mkdir()
        for line in COPIES[way].split(";"):
            code, _, said = run(*(word.format(played[0] / name / new.name, new) for word in line.split()))
            assert code == 0, said
        assert run("get", new, "last")[1].endswith("paid\n")
        told = run("history", new, "order")[1]
        assert "paid" in told or (name != "before" and "are compacted" in told)


def test_follow_names_the_compacted_entries(played) -> None:
    def followed(name: str) -> list[dict]:
        with closing(follow(played[0] / name / "server-1-0", 1)) as rows:
            return list(takewhile(lambda row: row.get("event") != "idle", rows))

    first, *_, last = (row["index"] for row in followed("before") if "index" in row)
    for name in ("after", "one"):
        assert {"event": "compacted", "from": first, "to": last} in followed(name)


@pytest.mark.parametrize("question", QUESTIONS)
def test_each_answer_is_equal_or_names_the_gap(played, question: str) -> None:
    (folder, at), (words, keys, gap) = played, QUESTIONS[question]
    deletes = (
        json.loads(run("history", folder / "before", "--json")[1].splitlines()[-2])["run"] if question == "undo" else ""
    )

    def answer(name: str) -> tuple[object, str]:
        code, out, said = run(*(word.format(folder / name, at, deletes) for word in words.split()), "--json")
        rows = [json.loads(line) for line in out.splitlines()]
        if question in ("timeline", "shiviz"):  # the compaction is an event of its own, and the only new one
            assert ("compacts its log" in out) == (name != "before")
            rows = [row for row in rows if "compacts its log" not in str(row)]
        # A crash is dated by what the peer's log still has, and shiviz also tells which entries that is.
        rows = [row for row in rows if row.get("kind") != "crash" and " entry " in row.get("event", " entry ")]
        found = [json.dumps([row.get(key) for key in keys.split()]) for row in rows if row.keys() & keys.split()]
        assert found or code or not keys or name != "before"
        return (code, sorted(found)), out + said

    whole = answer("before")[0]
    assert whole[0] == 0
    lacking = ["one", "none"] if "server-1-0" in words else ["none"]
    for name in ("after", "one", "none"):
        found, said = answer(name)
        if gap is not None and name in lacking:
            assert gap in said and "no such" not in said, name
        else:  # the verdict compares each peer, so it misses the past of any
            misses = question in ("verdict", "verify") and name == "one"
            assert found == whole and (gap is not None and gap in said) == misses, name


def test_python_and_the_page_have_the_same_history(played, caplog: pytest.LogCaptureFixture) -> None:
    folder, at = played

    def answers(name: str) -> list[object]:
        opened = disks.open(folder / name)
        peer = opened.peers["server-1-1"]
        run(folder / name, "--html", folder / "page.html")
        page = [(entry[:6], entry[7]) for entry in browser_data(folder / "page.html")[1] if entry[3]]
        assert list(PeerWithSiblings(peer.directory).token_names.values()) == ["cron"]
        values, lost = disks.cluster_state(folder / name, at=at).values, opened.lost_writes()
        past = [list(peer.entries(1, peer.last)), peer.state(5), values, page]
        return [*past, opened.configurations(), peer.starts(), peer.state(), list(lost.writes), lost.limits]

    assert answers("before") == answers("after") == answers("one") and not caplog.text
    after, one, none = (disks.open(folder / name) for name in ("after", "one", "none"))
    assert not after.peers["server-1-1"].entries(1).limits
    assert not list(after.peers["server-1-1"].entries()), "by default only the log"
    assert {opened.verdict().result for opened in (disks.open(folder / "before"), after, one, none)} == {"fine"}
    assert ["are compacted" in str(opened.verdict().notes) for opened in (after, one, none)] == [False, True, True]
    assert none.configurations() == after.configurations()
    for peer in (one.peers["server-1-0"], none.peers["server-1-1"]):
        assert "are compacted" in peer.entries(1).limits[0] and not peer.entries().limits
        assert peer.starts() == after.peers[peer.name].starts()
        with pytest.raises(disks.DiskError, match="cannot be reached"):
            peer.state(5)
    with pytest.raises(disks.DiskError, match="the earliest time"):
        disks.cluster_state(folder / "none", at=at)


def test_without_the_entries_no_peer_is_credited_and_no_token_is_denied(played) -> None:
    events = map(json.loads, run("timeline", played[0] / "none", "--json")[1].splitlines())
    assert {event["peer"] for event in events if event["kind"] in ("config", "in-force")} == {"group-0"}
    for name, lost in (("after", False), ("none", True)):
        said = run("log", played[0] / name, "--by", "cron", "--json")[2]
        assert ("knows a token 'cron'" in said, "no such entry" in said) == (lost, not lost)


def test_a_gap_names_the_corrupt_past(played, tmp_path: Path) -> None:
    for file in shutil.copytree(played[0] / "one", tmp_path / "copy").glob("server-1-1/past/*"):
        file.write_bytes(bytes(100))
    for verb in ("log", "timeline"):
        assert "server-1-1: the recent past has 1 corrupt file" in run(verb, tmp_path / "copy", "--json")[2]


@pytest.mark.parametrize(
    ("ends", "last"), [(1, b""), (2, b""), (1, b"paid")], ids=["equally long", "one is longer", "the ends are equal"]
)
def test_a_fork_is_found_in_compacted_entries(played, ends: int, last: bytes, tmp_path: Path) -> None:
    play(tmp_path, b"owed", ends, last)
    shutil.rmtree(tmp_path / "after/server-1-0")
    shutil.copytree(played[0] / "after/server-1-0", tmp_path / "after/server-1-0")
    out = run("log", tmp_path / "after", "--key", "order", "--kind", "put", "--json")[1]
    rows = [json.loads(line) for line in out.splitlines()]
    assert [(row["operations"][0]["value"], row["forked"]) for row in rows] == [("paid", True), ("owed", True)]
    for words, text in {
        "verdict": "committed entry {} at",
        "verify": "committed entry {} at",
        "diff --group 1": "the first difference is at index {}: conflict",
        "history last": "different things at index {}:",
        **({} if last else {"lost": "put last"}),
    }.items():
        verb, *rest = words.split()
        code, out, _ = run(verb, tmp_path / "after", *rest)
        assert code == 1 and text.format(rows[0]["index"]) in " ".join(out.split()), out


def test_equal_pasts_are_not_decoded(played, monkeypatch: pytest.MonkeyPatch) -> None:
    """One peer has the entries in its past, and the other one in its log."""
    mixed = shutil.copytree(played[0] / "after", played[0] / "mixed", ignore=shutil.ignore_patterns("server-1-0"))
    shutil.copytree(played[0] / "before/server-1-0", mixed / "server-1-0", ignore=shutil.ignore_patterns("past"))
    first, second = (range_checksums(mixed / f"server-1-{peer}", [1, 4, 5, 10, 99])["sums"] for peer in (0, 1))
    assert first == second and len(set(first)) == 4 and first[-1] is None
    monkeypatch.setattr(FlushUndoRecord, "entries", lambda piece: 1 / 0)
    assert run("verdict", mixed)[0] == run("diff", mixed, "--group", 1)[0] == 0


@pytest.mark.parametrize("words", ["verdict", "verify", "diff --group 1", "log"])
def test_a_past_that_cannot_be_read_for_the_comparison_is_named(played, monkeypatch, words) -> None:
    def maybe_each(verb, places, ask=group_history.ask_each_or_empty, **options):
        answers = ask(verb, places, **options)
        return {at: {} if (verb, at.name) == ("sums", "server-1-0") else answers[at] for at in answers}

    verb, *rest = words.split()
    assert "was not compared" not in "".join(run(verb, played[0] / "after", *rest)[1:])
    monkeypatch.setattr(group_history, "ask_each_or_empty", maybe_each)
    told = " ".join("".join(run(verb, played[0] / "after", *rest)[1:]).split())
    assert "server-1-0 could not be read, so it was not compared" in told
