"""Each question on each kind of doubtful disks: the answer is the truth, or it names the doubt."""

from __future__ import annotations

import json
import re
import shutil
from collections import Counter
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest

from shardkv import disks
from shardkv.tools.cluster.files.manifest import GroupSpec
from shardkv.tools.cluster.procedures.renewal import _with_new_incarnations
from shardkv.tools.inspect import verbs
from shardkv.tools.inspect.checks import doubts
from shardkv.tools.inspect.cluster.reader_client import Unreadable, ask_each
from shardkv.tools.inspect.cluster.sibling_peers import PeerWithSiblings
from shardkv.tools.inspect.disk import read_facts
from tests.support.campaigns import CAMPAIGN
from tests.support.cli import call
from tests.tools.inspect.checks.doubtful_disks import BYSTANDER, CONDITIONS, KEY, write_all_conditions
from tests.tools.inspect.helpers import browser_data, read_in_process, run
from tests.tools.inspect.peer_builder import PeerBuilder, command, noop
from tests.tools.installed import made_once

pytestmark = pytest.mark.slow

FORK = "committed different|different committed"
OLD = "the later writes of group 2"
DOUBTS = {
    "fork": FORK,
    "compacted-fork": FORK,
    "fork-before-the-move": FORK,
    "old-majority": "which writes group 2 has lost",
    "old-group": OLD,
    "old-group-gone-on": OLD,
    "old-by-its-events": OLD,
    "stale-minority": "only 1 of 3 voters",
    "missing-group": "group 2.* none of its peers|no directory of group 2",
    "gap": "are compacted|complete only after",
    "damage": "server-2-0",
}
"""The words with which an answer names each doubt. The other conditions are healthy."""

VARIANTS = ("healthy", "one-behind", "fork", "old-group-gone-on")
CASES = [pytest.param(name, marks=CAMPAIGN if name in VARIANTS else ()) for name in CONDITIONS]
"""CI plays one condition of each kind."""

Answer = tuple[bool, str]
"""Whether it is the truth, and all that it says about its limits."""


@pytest.fixture(scope="module")
def folders(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return made_once(tmp_path_factory, "doubtful", write_all_conditions)


def asked(*words: object) -> tuple[list[dict], str]:
    """Return the objects of an answer, and its `limits`, or standard error if it has no such key."""
    with read_in_process():
        _, out, said = run(*words, "--json")
    rows = [json.loads(line) for line in out.splitlines()]
    return rows, "\n".join(rows[-1]["limits"]) if rows and "limits" in rows[-1] else said


def history(folder: Path) -> Answer:
    rows, limits = asked("history", folder, KEY)
    puts = [row["value"] for row in rows if row.get("command") == "put" and row["outcome"]["effect"] == "applied"]
    return (puts, rows[-1]["now"]["value"]) == (["red", "blue"], "blue"), limits


def history_text(folder: Path) -> Answer:
    out = run("history", folder, KEY)[1]
    return "= blue" in out and f"{KEY}: version 2" in out, "\n".join(re.findall("not known.*", out))


def writes(folder: Path) -> Answer:
    (*runs, end), limits = asked("history", folder, "--prefix", KEY)
    since = "complete only after" * any(group["after_ms"] for group in end["complete"])
    return sum(one["overwritten"] for one in runs) == 1, limits + since


def log(folder: Path, *options: str) -> Answer:
    rows, said = asked("log", folder, *options)
    return any(row["gid"] == 2 and '"blue"' in json.dumps(row) for row in rows), said


def stats(folder: Path) -> Answer:
    (summary,), limits = asked("log", folder, "--prefix", KEY, "--stats")
    return any(entry["gid"] == 2 for entry in summary["largest"]), limits


def at_the_end(*words: object) -> Answer:
    rows, said = asked(*words, "--at", "end")
    return [row["value"] for row in rows if row["key"] == KEY] == ["blue"], said


def cluster_state(folder: Path) -> Answer:
    try:
        state = disks.cluster_state(folder)
    except disks.DiskError as error:
        return False, str(error)
    return state.values[KEY.encode()][0] == b"blue", "\n".join(state.limits + state.notes)


def config_history(folder: Path) -> Answer:
    rows, said = asked("config-history", folder)
    return rows[-1]["moves"][0]["install_ms"] is not None, said


def timeline(folder: Path) -> Answer:
    rows, said = asked("timeline", folder)
    return any(row["gid"] == 2 and row["kind"] == "leader" for row in rows), said


QUESTIONS: dict[str, Callable[[Path], Answer]] = {
    "history KEY --json": history,
    "history KEY": history_text,
    "history --prefix": writes,
    "log": log,
    "log --key": lambda folder: log(folder, "--key", KEY),
    "log --stats": stats,
    "get --at": lambda folder: at_the_end("get", folder, KEY),
    "scan --at": lambda folder: at_the_end("scan", folder),
    "cluster_state": cluster_state,
    "config-history": config_history,
    "timeline": timeline,
}
OF_THE_STATE = ("get --at", "scan --at", "cluster_state")


@pytest.mark.parametrize("condition", CASES)
def test_an_answer_is_the_truth_or_names_the_doubt(folders: Path, condition: str) -> None:
    wrong = {}
    for name, question in QUESTIONS.items():
        with read_in_process():
            is_true, limits = question(folders / condition)
        # Compacted entries do not change the state at the end.
        if condition not in DOUBTS or (condition == "gap" and name in OF_THE_STATE):
            is_right = is_true and not limits
        else:
            is_right = bool(re.search(DOUBTS[condition], limits))
        if not is_right:
            wrong[name] = is_true, limits
    assert not wrong, "\n".join(map(str, wrong.items()))


@pytest.mark.parametrize("condition", CONDITIONS)
def test_lost_says_nothing_only_if_nothing_can_be_lost(folders: Path, condition: str) -> None:
    rows, limits = asked("lost", folders / condition)
    assert bool(rows[-1]["count"] or limits) == (condition in DOUBTS and condition != "gap")


@pytest.mark.parametrize("condition", ["healthy", "compacted-fork", "missing-group"])
def test_the_page_and_python_name_the_same_doubts(folders: Path, condition: str, tmp_path: Path) -> None:
    with read_in_process():
        run(folders / condition, "--html", tmp_path / "page.html")
        events = disks.open(folders / condition).timeline()
    for said in (json.dumps(browser_data(tmp_path / "page.html")), "\n".join(events.limits + events.notes)):
        assert bool(re.search(DOUBTS.get(condition, "not known: "), said)) == (condition in DOUBTS)
    assert bool(events.limits) == (condition == "missing-group")  # the timeline has both sides of a fork


COMMANDS = (
    ["history", KEY],
    ["history"],
    ["log", "--stats"],
    ["scan", "--at", "end"],
    ["config-history"],
    ["timeline"],
    ["shiviz"],
)


def exit_codes(folder: Path) -> list[int]:
    with read_in_process():
        return [run(verb, folder, *words)[0] for verb, *words in COMMANDS]


def copy_without(source: Path, target: Path, *patterns: str) -> Path:
    return shutil.copytree(source, target / "cluster", ignore=shutil.ignore_patterns(*patterns))


@pytest.mark.parametrize(
    ("condition", "codes"),
    [
        ("gap", [0] * 7),
        ("old-majority", [3] * 7),
        ("old-by-its-events", [3] * 7),
        ("stale-minority", [3] * 7),
        ("missing-group", [3] * 7),
        ("fork", [1, 1, 0, 3, 3, 0, 0]),
    ],
)
def test_the_exit_code_says_whether_the_disks_vouch(folders: Path, condition: str, codes: list[int]) -> None:
    assert exit_codes(folders / condition) == codes


def test_a_majority_settles_everything_but_what_each_peer_did(folders: Path, tmp_path: Path) -> None:
    folder = copy_without(folders / "healthy", tmp_path, "server-2-0")
    (folder / "server-2-0").mkdir()
    assert exit_codes(folder) == [0, 0, 0, 0, 0, 3, 3]
    with read_in_process():
        assert [run(verb, folder, "--group", gid)[0] for verb in ("diff", "timeline") for gid in (1, 2)] == [0, 3, 0, 3]
        assert run("diff", folder / "server-2-1", folder / "server-2-2")[0] == 0


def test_logs_that_agree_are_in_doubt_if_the_other_groups_show_that_they_are_old(folders: Path) -> None:
    with read_in_process():
        code, out, _ = run("diff", folders / "old-group", "--group", 2)
    assert code == 3 and "no difference" in out and OLD in out


def test_the_controllers_alone_cannot_say_that_a_key_has_no_history(folders: Path, tmp_path: Path) -> None:
    folder = copy_without(folders / "healthy", tmp_path, "server-[12]-?")
    with read_in_process():
        code, out, _ = run("history", folder, KEY)
        assert code == 3 and "none of its peers can be read here" in out
        assert disks.open(folder).configurations().limits == ()


def test_one_peer_answers_for_itself_but_several_must_be_enough(folders: Path) -> None:
    behind, other = (folders / "one-behind" / name for name in ("server-2-1", "server-0-0"))
    with read_in_process():
        assert run("history", behind, KEY)[0] == run("history", behind)[0] == 0
        for verb in ("verdict", "verify", "timeline"):
            assert (run(verb, behind)[0], run(verb, behind, other)[0]) == (0, 3), verb


def test_a_subdirectory_that_was_not_read_leaves_the_verdict_partial(folders: Path, tmp_path: Path) -> None:
    folder = copy_without(folders / "healthy", tmp_path)
    shutil.copytree(folder / "server-2-0", folder / "more" / "server-2-0")
    with read_in_process():
        assert [run(verb, folder)[0] for verb in ("verdict", "verify", "history")] == [3, 3, 0]


def test_a_backup_of_a_stale_minority_needs_consent(folders: Path, tmp_path: Path) -> None:
    words = ("backup", tmp_path / "file", "--from", folders / "stale-minority")
    with read_in_process():
        refused = call(*words)
        assert refused.exit_code == 3 and "only 1 of 3 voters" in refused.stderr and not any(tmp_path.iterdir())
        accepted = call(*words, "--accept-loss")
    assert accepted.exit_code == 0 and "only 1 of 3 voters" in accepted.stderr and (tmp_path / "file").exists()
    assert call("backup", tmp_path / "other", "--accept-loss").exit_code == 2


@pytest.mark.parametrize("condition", ["compacted-fork", "old-group", "stale-minority", "missing-group"])
def test_a_key_of_another_group_gets_no_doubt(folders: Path, condition: str) -> None:
    rows, limits = asked("history", folders / condition, BYSTANDER)
    assert (rows[-1]["now"]["value"], rows[-1]["damaged"], limits) == ("green", False, "")
    assert asked("log", folders / condition, "--key", BYSTANDER)[1] == ""
    assert asked("log", folders / condition, "--group", 1)[1] == ""


@pytest.mark.parametrize(
    ("condition", "doubt"),
    [("stale-minority", "^$"), ("one-behind", "is behind"), ("fork", FORK), ("old-group", OLD)],
)
def test_one_peer_gets_only_the_doubts_that_the_disks_beside_it_show(folders: Path, condition: str, doubt: str) -> None:
    peer = folders / condition / "server-2-1"
    for verb, *words in (["history", KEY], ["log"], ["log", "--stats"], ["get", KEY], ["scan"], ["timeline"]):
        assert re.search(doubt, asked(verb, peer, *words)[1]), verb
    assert "is behind" not in asked("log", peer, "--to", 2)[1]


@pytest.mark.parametrize("catches_up", [True, False])
def test_a_running_peer_is_behind_only_if_it_stays_so(folders, tmp_path, monkeypatch, catches_up: bool) -> None:
    peer = shutil.copytree(folders / "one-behind", tmp_path / "cluster") / "server-2-1"

    def receive(seconds: float) -> None:
        if catches_up and seconds:
            shutil.rmtree(peer)
            shutil.copytree(folders / "healthy" / peer.name, peer)

    def running(*arguments: object, read=read_facts._shape_and_members) -> tuple:
        shape, *rest = read(*arguments)
        return replace(shape, running=True), *rest

    monkeypatch.setattr(read_facts, "_shape_and_members", running)
    monkeypatch.setattr(doubts.time, "sleep", receive)
    with read_in_process():
        assert [doubt.kind for doubt in doubts.doubts_of_peer(PeerWithSiblings(peer))] == (
            [] if catches_up else ["behind"]
        )


def test_the_history_of_a_key_asks_no_peer_the_same_twice(folders: Path, monkeypatch) -> None:
    questions: Counter[str] = Counter()

    def counted(verb: str, function_of=verbs._function_of) -> Callable:
        def answer(*places: Path, **options: object) -> object:
            questions[f"{verb} {places} {options}"] += 1
            return function_of(verb)(*places, **options)

        return answer

    monkeypatch.setattr(verbs, "_function_of", counted)
    assert history(folders / "healthy") == (True, "")
    assert questions.most_common(1)[0][1] == 1


def test_a_damaged_directory_does_not_spoil_the_answers_of_those_read_with_it(folders: Path) -> None:
    answers = ask_each("heading", sorted((folders / "damage").iterdir()))
    failed = [place.name for place, answer in answers.items() if isinstance(answer, Unreadable)]
    assert failed == ["server-2-0", "server-2-2"]
    assert all(answer["name"] == place.name for place, answer in answers.items() if place.name not in failed)


def test_the_recent_past_is_advised_only_if_the_peer_has_one(folders: Path) -> None:
    assert "--from 1" in asked("log", folders / "compacted" / "server-2-0")[1]
    assert "has kept none" in asked("log", folders / "gap" / "server-2-0")[1]


def test_deleted_logs_of_events_do_not_count_as_seen(folders: Path, tmp_path: Path) -> None:
    folder = shutil.copytree(folders / "healthy", tmp_path / "cluster")
    cluster = asked("info", folder / "server-1-0")[0][0]["cluster"]
    (folder / "cluster.toml").write_text(f'cluster = "{cluster}"\n[groups]\n')
    (folder / "server-1-0.toml").touch()  # which a mere copy of the disks lacks
    (verdict,), _ = asked("verdict", folder)
    assert verdict["result"] == "fine" and "no-log" in [finding["kind"] for finding in verdict["findings"]]


def test_new_identifiers_survive_a_reader_of_json_that_has_only_floats(folders: Path) -> None:
    entries = asked("log", folders / "healthy", "--kind", "identify")[0]
    numbers = [operation["identity"] for entry in entries for operation in entry["operations"]]
    group = GroupSpec.fresh(("a:1", "b:1", "c:1"))
    assert (
        numbers
        and max(*numbers, *group.incarnations, *_with_new_incarnations(_with_new_incarnations(group)).incarnations)
        < 2**53
    )
    assert min(_with_new_incarnations(group, [2**62]).incarnations) > 2**62  # as drawn by earlier releases


def test_a_peer_that_has_missed_only_an_election_gets_no_doubt(tmp_path: Path) -> None:
    entries = [command(2, 2), noop(3, 3, 1)]
    first, *_ = (PeerBuilder(peer, entries[: last - 1], last).write(tmp_path) for peer, last in enumerate((2, 3, 3)))
    assert asked("log", first)[1] == ""


def test_an_old_copy_proves_nothing_around_a_move_that_it_lacks_although_it_has_gone_on(folders: Path) -> None:
    folder = folders / "old-group-gone-on"
    _, move = asked("config-history", folder)[0]
    assert asked("log", folder, "--group", 2, "--last", 1)[0][0]["time_ms"] > move["in_force_ms"]
    with read_in_process():
        # No disk says how long before the move the copy was made.
        for time_ms in (move["posted_ms"] - 1, move["in_force_ms"]):
            assert OLD in disks.cluster_state(folder, at=f"{time_ms}ms").limits[0]


def test_a_minority_is_called_stale_only_if_it_lacks_a_finished_move(folders: Path, tmp_path: Path) -> None:
    folder = shutil.copytree(folders / "old-group", tmp_path / "few", ignore=shutil.ignore_patterns("server-?-[12]"))
    current, stale = asked("history", folder)[1].splitlines()
    assert current.endswith("voters were read") and stale.endswith("is stale: it lacks a move of change 2")


def test_the_history_of_a_key_names_a_doubt_once(folders: Path) -> None:
    with read_in_process():
        code, out, _ = run("history", folders / "compacted-fork", KEY)
    assert (code, out.count("which history of group 2")) == (1, 1)


def test_a_key_in_place_of_the_directory_is_not_called_a_missing_key() -> None:
    code, _, said = run("history", "price/tea")
    assert code == 3 and "the first argument is a directory" in said
