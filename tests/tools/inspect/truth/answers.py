"""Ask `inspect` about a random choice of a history's disks, and compare each answer with the simulator's record.

    python -m tests.tools.inspect.truth.answers FIRST COUNT [FOLDER]

prints the wrong answers with exit code 0, and counts those that were refused although they were right. With FOLDER, the
disks of the wrong ones are kept there.
"""

from __future__ import annotations

import json
import shutil
import sys
from collections import Counter
from collections.abc import Callable, Iterator
from functools import partial
from math import inf
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory
from typing import NamedTuple

from shardkv import disks
from shardkv.places import MANIFEST_FILE
from tests.support.cli import call
from tests.tools.inspect.helpers import read_in_process
from tests.tools.inspect.truth.true_cluster import KEYS, TrueCluster, Write
from tests.tools.inspect.verdict.directory_faults import gid_of

CHOICES = ("whole", "majority", "minority", "absent", "one old", "two old", "all old", "any")
"""Which disks of a group are given."""


class Disks:
    """A folder with some disks of a history. `moments` says from which moment each is."""

    def __init__(self, truth: TrueCluster, moments: dict[str, int], folder: Path, *, manifest: bool) -> None:
        self.truth, self.moments, self.folder = truth, moments, folder
        for name, moment in moments.items():
            shutil.copytree(truth.moments[moment].folder / name, folder / name)
        if manifest:
            shutil.copy(truth.moments[max(moments.values())].folder / MANIFEST_FILE, folder)
        self.peers = {gid: [] for gid in truth.gids}
        for name, moment in moments.items():
            self.peers[gid_of(name)].append(truth.moments[moment].peers[name])
        self.known = {
            gid: max((max(peer.commit, peer.applied) for peer in peers), default=0) for gid, peers in self.peers.items()
        }
        """For each group, the last index that one of these disks marks as committed."""
        self.hidden = {gid for gid in truth.gids if self._is_rolled_back_unseen(gid)}
        self.removed = {gid for gid in truth.left if not self.peers[gid]}
        """The groups that have left, and whose disks are gone. They are no part of the cluster any more."""

    def __str__(self) -> str:
        end = len(self.truth.moments) - 1
        names = (name[7:] + f"@{moment}" * (moment < end) for name, moment in sorted(self.moments.items()))
        return f"{' '.join(names)}{' and cluster.toml' * (self.folder / MANIFEST_FILE).exists()}"

    def members(self, gid: int) -> tuple[list, int]:
        """Return the given disks that were members when the group's newest one was copied, and how many are absent."""
        given = {name: moment for name, moment in self.moments.items() if gid_of(name) == gid}
        newest = self.truth.moments[max(given.values(), default=-1)]
        members = {name: peer.incarnation for name, peer in newest.peers.items() if gid_of(name) == gid}
        peers = {name: self.truth.moments[moment].peers[name] for name, moment in given.items()}
        found = [peer for name, peer in peers.items() if members.get(name) == peer.incarnation]
        return found, len(members) - len(found)

    def _is_rolled_back_unseen(self, gid: int) -> bool:
        """Return whether the group has old copies that a healthy cluster could have left: the losses that the manual
        lists as those that no disk can show."""
        members, absent = self.members(gid)
        has_old = any(gid_of(name) == gid and at < len(self.truth.moments) - 1 for name, at in self.moments.items())
        if not has_old or len(members) <= absent:
            return False
        holders = sum(self.last_true_index(gid, peer) >= self.known[gid] for peer in members)
        if 2 * (holders + absent) <= len(members) + absent:
            return False  # one disk shows that a majority has lost an entry
        last = max(self.last_true_index(gid, peer) for peer in self.peers[gid])
        missed = [change for change in self.truth.changes if last <= change.before.get(gid, -1)]
        return not any(self.known[other] >= index for change in missed for other, index in change.after.items())

    def has_undecided_entry(self, gid: int) -> bool:
        ends = {max(peer.terms) for peer in self.peers[gid]}
        return len(ends) > 1 and max(ends) > self.known[gid]

    def last_true_index(self, gid: int, peer) -> int:
        return max(index for index, term in peer.terms.items() if self.truth.terms[gid].get(index, 0) == term)


class Judge:
    """Says what is wrong with an answer, by an `AssertionError`.

    It can forgive the two things that the manual names: losses that no disk can show, and a record that lacks the
    removed groups. Their keys must still have the right values.
    """

    def __init__(self, given: Disks, *, forgives: bool) -> None:
        self.given, self.truth = given, given.truth
        self.gids = [gid for gid in self.truth.gids if not (forgives and gid in given.removed)]
        self.owed = self.truth.end.committed | {gid: given.known[gid] for gid in given.hidden if forgives}
        """For each group, the index up to which an answer must have everything."""
        self.owed_writes = [write for write in self.truth.writes if write.gid in self.gids and self.is_owed(write)]

    def is_owed(self, write: Write) -> bool:
        return write.index <= self.owed[write.gid]

    def is_compacted(self, gid: int, index: int) -> bool:
        return any(index <= peer.base for peer in self.given.peers[gid])

    def value(self, key: str, at_ms: float, found: tuple[str, int] | None) -> None:
        possible = [None]
        for write in self.truth.writes:
            if write.key == key and write.time_ms <= at_ms:
                possible = [write.result] if self.is_owed(write) else [*possible, write.result]
        assert found in possible, f"{key} is {found} instead of {possible}"

    def values(self, at_ms: float, found: dict[str, tuple[str, int]]) -> None:
        for key in sorted({*KEYS, *found}):
            self.value(key, at_ms, found.get(key))

    def scan(self, at_ms: float, rows: list[dict]) -> None:
        self.values(at_ms, {row["key"]: (row["value"], row["version"]) for row in rows})

    def get(self, key: str, at_ms: float, rows: list[dict]) -> None:
        self.value(key, at_ms, (rows[0]["value"], rows[0]["version"]) if rows else None)

    def state(self, at_ms: float, state: disks.ClusterState) -> None:
        self.values(at_ms, {key.decode(): (value.decode(), version) for key, (value, version) in state.values.items()})

    def key_history(self, key: str, rows: list[dict]) -> None:
        now = rows[-1]["now"]
        self.value(key, inf, (now["value"], now["version"]) if now and now["found"] else None)
        listed = {(gid_of(row["peer"]), row["index"]): row for row in rows[1:-1] if row["command"] in ("put", "delete")}
        true = {(write.gid, write.index): write for write in self.truth.writes if write.key == key}
        for place, row in listed.items():
            if row["fate"] == "yes" and row["outcome"] and row["outcome"]["effect"]:
                assert (row["outcome"]["effect"] == "applied") == (place in true), f"the outcome of {place} is wrong"
        for place, write in true.items():
            is_before_the_record = self.is_compacted(*place) and rows[-1]["limits"]
            assert place in listed or write not in self.owed_writes or is_before_the_record, f"{write} is not listed"

    def history(self, rows: list[dict]) -> None:
        after_ms = {row["gid"]: inf if row["after_ms"] is None else row["after_ms"] for row in rows[-1]["complete"]}
        owed = [one for one in self.owed_writes if one.time_ms > after_ms.get(one.gid, 0)]
        count = sum(row["created"] + row["overwritten"] + row["removed"] for row in rows[:-1])
        assert len(owed) <= count <= len(self.truth.writes), f"it counts {count} writes instead of {len(owed)}"
        for write in owed:
            assert any(row["first_ms"] <= write.time_ms <= row["last_ms"] for row in rows[:-1]), f"no run has {write}"

    def entries(self, gid: int, fates: dict[tuple[int, int], str]) -> None:
        terms = self.truth.terms[gid]
        for (index, term), fate in fates.items():
            assert fate != ("no" if terms.get(index) == term else "yes"), f"entry {index} of group {gid} is '{fate}'"
        for index in range(1, self.owed[gid] + 1):
            is_listed = (index, terms[index]) in fates
            assert is_listed or self.is_compacted(gid, index), f"entry {index} of group {gid} is not listed"

    def log(self, gids: tuple[int, ...], rows: list[dict]) -> None:
        for gid in set(gids).intersection(self.gids):
            self.entries(gid, {(row["index"], row["term"]): row["fate"] for row in rows if row["gid"] == gid})

    def diff(self, gid: int, rows: list[dict]) -> None:
        fates = {}
        for row in rows:
            if row.get("merge") and row["state"] != "compacted":
                fates |= {(index, row["term"]): row["committed"] for index in range(row["first"], row["last"] + 1)}
        self.entries(gid, fates)

    def configurations(self, found: dict[int, list[int]]) -> None:
        for num, shards in found.items():
            assert self.truth.owners.get(num) == shards, f"configuration {num} is wrong"
        self.changes(set(found))

    def changes(self, found: set[int]) -> None:
        for num, change in zip(range(2, self.truth.in_force + 1), self.truth.changes, strict=False):
            assert num in found or change.after[0] > self.owed[0], f"configuration {num} is not listed"
        assert 1 in found, "configuration 1 is not listed"

    def config_history(self, rows: list[dict]) -> None:
        self.configurations({row["num"]: row["shards"] for row in rows if row["finished"]})

    def timeline(self, rows: list[dict]) -> None:
        for gid in self.gids:
            events = [row for row in rows if row["gid"] == gid]
            assert not self.given.members(gid)[1], f"the starts and crashes of a peer of group {gid} are not listed"
            for row in events:
                if row["kind"] == "leader":
                    assert row["peer"].startswith(f"server-{gid}-{self.truth.leaders[gid][row['term']]}"), row
            listed = {row["term"] for row in events if row["kind"] in ("leader", "follow")}
            for index, term in self.truth.terms[gid].items():
                if 1 < index <= self.owed[gid] and not self.is_compacted(gid, index):
                    assert term in listed, f"the election of term {term} in group {gid} is not listed"
        self.changes({int(row["text"].split()[1]) for row in rows if row["kind"] == "in-force"})

    def nothing_is_lost(self, _: object) -> None:
        for write in self.owed_writes:
            held = (self.given.last_true_index(write.gid, peer) for peer in self.given.members(write.gid)[0])
            assert write.index <= max(held, default=0), f"no member has {write}"

    def all_is_fine(self, _: object) -> None:
        for gid in self.gids:
            members, absent = self.given.members(gid)
            assert not absent, f"a peer of group {gid} is absent"
            holders = sum(self.given.last_true_index(gid, peer) >= self.owed[gid] for peer in members)
            assert 2 * holders > len(members), f"most peers of group {gid} lack entry {self.owed[gid]}"


class Answer(NamedTuple):
    """`found` is None if there was no output. `check` takes a `Judge` and `found`."""

    command: str
    words: str
    is_vouched_for: bool
    found: object
    check: Callable
    said: str = ""


def ask_everything(given: Disks, rng: Random) -> Iterator[Answer]:
    truth, folder = given.truth, given.folder

    def ask(command: str, check: Callable, *words: object, facts: tuple = ()) -> Answer:
        result = call("inspect", command.split()[0], folder, *words, "--json")
        assert isinstance(result.exception, SystemExit | None), (command, words, result.exc_info)
        rows = [json.loads(line) for line in result.stdout.splitlines()]
        rows = [row for row in rows if "error" not in row]
        is_vouched_for = result.exit_code == 0 or (command == "get --at" and result.exit_code == 1)
        found = rows if rows or is_vouched_for else None
        said = f"{result.exit_code}: {result.stderr} {rows[-1].get('limits', '') if rows else ''}"
        return Answer(
            command, " ".join(map(str, words)), is_vouched_for, found, lambda judge, it: check(judge, *facts, it), said
        )

    # The last writes, and the group whose disks lack the most, are the likeliest to get a wrong answer.
    gid = min(truth.gids, key=lambda gid: (given.known[gid] - truth.end.committed[gid], rng.random()))
    done = [one for one in truth.writes if one.index <= truth.end.committed[one.gid]]
    write = rng.choice([one for one in done if one.gid == gid][-4:] or done)
    key, at_ms = write.key, rng.choice([write, write, rng.choice(done)]).time_ms - (rng.random() < 0.2)
    yield ask("history KEY", Judge.key_history, key, facts=(key,))
    yield ask("history", Judge.history)
    yield ask("log", Judge.log, facts=(truth.gids,))
    yield ask("log --group", Judge.log, "--group", gid, facts=((gid,),))
    yield ask("scan --at end", Judge.scan, "--at", "end", facts=(inf,))
    yield ask("scan --at", Judge.scan, "--at", f"{at_ms}ms", facts=(at_ms,))
    yield ask("get --at", Judge.get, key, "--at", f"{at_ms}ms", facts=(key, at_ms))
    yield ask("config-history", Judge.config_history)
    yield ask("timeline", Judge.timeline)
    yield ask("diff", Judge.diff, "--group", gid, "--merge", facts=(gid,))
    yield ask("lost", Judge.nothing_is_lost)
    yield ask("verify", Judge.all_is_fine)
    yield ask("verdict", Judge.all_is_fine)
    yield _back_up(folder)
    yield from _ask_in_python(folder)


def _back_up(folder: Path) -> Answer:
    file = folder.with_suffix(".backup")
    first = call("backup", file, "--from", folder)
    if first.exit_code:
        call("backup", file, "--from", folder, "--accept-loss")
    state = disks.cluster_state(file) if file.exists() else None
    return Answer("backup --from", "", not first.exit_code, state, lambda judge, it: judge.state(inf, it), first.output)


def _ask_in_python(folder: Path) -> Iterator[Answer]:
    def ask(name: str, question: Callable, check: Callable) -> Answer:
        try:
            found = question()
        except disks.DiskError as error:
            return Answer(name, "", False, None, check, str(error))
        limits = getattr(found, "limits", ())
        return Answer(name, "", not limits and not getattr(found, "writes", ()), found, check, str(limits))

    opened = partial(disks.open, folder)
    yield ask("cluster_state()", partial(disks.cluster_state, folder), lambda judge, it: judge.state(inf, it))
    yield ask(
        "configurations()",
        lambda: opened().configurations(),
        lambda judge, it: judge.configurations({config.num: list(config.shards) for config in it}),
    )
    yield ask("timeline()", lambda: opened().timeline(), lambda judge, it: judge.timeline([_row(one) for one in it]))
    yield ask("lost_writes()", lambda: opened().lost_writes(), Judge.nothing_is_lost)


def _row(event: disks.Event) -> dict:
    return {name: getattr(event, name) for name in ("gid", "kind", "peer", "term", "text")}


def choose_disks(truth: TrueCluster, rng: Random, choices: dict[int, str]) -> dict[str, int]:
    end, chosen = len(truth.moments) - 1, {}
    for gid, choice in choices.items():
        old = rng.randrange(end)
        names = [name for name in truth.moments[old if choice == "all old" else end].peers if gid_of(name) == gid]
        moments = {
            "whole": [end] * 3,
            "majority": [end] * 2,
            "minority": [end],
            "absent": [],
            "one old": [old, end, end],
            "two old": [old, rng.randrange(end), end],
            "all old": [old] * rng.choice((2, 3, 3)),
            "any": [rng.randint(0, end) for _ in range(rng.randint(1, 3))],
        }[choice]
        for name, moment in zip(rng.sample(names, len(names)), moments, strict=False):
            # A peer that was added later has no old copy: the disk of the one that it succeeded takes its place.
            earlier = [one for one in truth.moments[moment].peers if gid_of(one) == gid and one not in names]
            chosen[name if name in truth.moments[moment].peers else earlier[0]] = moment
    return chosen


def _complaint(answer: Answer, judge: Judge) -> str:
    try:
        answer.check(judge, answer.found)
    except AssertionError as error:
        return str(error).splitlines()[0]
    return ""


def check_seed(seed: int, folder: Path) -> tuple[Counter, list[str]]:
    """Return how often each command had each result, and the answers that break the rule.

    The first choice of disks has a majority of each group, so that it must be answered. In the others, one group or all
    have too few or old disks.
    """
    folder.mkdir(exist_ok=True)
    truth, rng, counts, faults = TrueCluster(seed, folder), Random(seed), Counter(), []
    enough = {gid: rng.choice(("whole", "majority")) if seed % 4 < 2 else "whole" for gid in truth.gids}
    one_group = dict.fromkeys(truth.gids, "whole") | {rng.choice(truth.gids): rng.choice(CHOICES[2:])}
    all_groups = {gid: rng.choice(CHOICES) for gid in truth.gids} | {rng.choice(truth.gids[1:]): "majority"}
    for number, choices in enumerate((enough, one_group, all_groups)):
        given = Disks(
            truth, choose_disks(truth, rng, choices), folder / f"choice-{number}", manifest=rng.random() < 0.5
        )
        with read_in_process(unchanging=True):
            answers = list(ask_everything(given, rng))
        for answer in answers:
            result, complaint = _judge(answer, given)
            if choices is enough and not answer.is_vouched_for and not _may_refuse(answer, given, choices):
                result, complaint = "refused enough disks", " ".join(answer.said.split())[:400]
            counts[answer.command, result] += 1
            if complaint:
                where = f"seed {seed} ({truth.ending}), choice {number} ({given})"
                faults.append(f"{where}: {answer.command} {answer.words}: {result}: {complaint}")
    return counts, faults


def _judge(answer: Answer, given: Disks) -> tuple[str, str]:
    is_right = answer.found is not None and not _complaint(answer, Judge(given, forgives=False))
    if not answer.is_vouched_for:
        return "refused although right" if is_right else "refused", ""
    if is_right:
        return "right", ""
    complaint = _complaint(answer, Judge(given, forgives=True))
    if complaint:
        return "WRONG", complaint
    return "loss that no disk shows" if given.hidden else "without a removed group", ""


def _may_refuse(answer: Answer, given: Disks, choices: dict[int, str]) -> bool:
    if answer.command.removesuffix("()") in ("verdict", "verify", "lost", "lost_writes", "timeline", "diff"):
        # These are about each peer, so a majority does not settle them.
        return "majority" in choices.values()
    # An absent voter may have helped to commit an entry that only one of these disks has.
    return any(choice == "majority" and given.has_undecided_entry(gid) for gid, choice in choices.items())


def main(first: int, count: int, kept: Path | None) -> None:
    total = Counter()
    for seed in range(first, first + count):
        with TemporaryDirectory() as name:
            counts, faults = check_seed(seed, Path(name))
            if faults and kept:
                shutil.copytree(name, kept / str(seed), ignore=shutil.ignore_patterns("copy-*"), dirs_exist_ok=True)
        total += counts
        sys.stdout.writelines(f"{fault}\n" for fault in faults)
        sys.stdout.flush()
    for command in dict.fromkeys(command for command, _ in total):
        results = (f"{number} {result}" for (one, result), number in sorted(total.items()) if one == command)
        sys.stdout.write(f"{command:18}{', '.join(results)}\n")


if __name__ == "__main__":
    main(int(sys.argv[1]), int(sys.argv[2]), Path(sys.argv[3]) if sys.argv[3:] else None)
