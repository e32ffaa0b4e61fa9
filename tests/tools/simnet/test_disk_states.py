"""For random small programs, a sweep and `powercut` try exactly the states of a brute-force model, and name the same gaps."""

from __future__ import annotations

import os
from contextlib import suppress
from itertools import combinations, pairwise, product
from pathlib import Path
from random import Random

import pytest

from shardkv.testing import HostCrashed, check_crashes
from shardkv.tools.powercut.campaign import gaps
from shardkv.tools.powercut.disk import ROOT, Names
from shardkv.tools.powercut.rules import ONE_SIDED
from tests.support.inner_pytest import swept
from tests.tools.powercut.tape import Tape

OLD = b"o" * 600
PATHS = ("a", "b", "d/a")


class BruteForce:
    """The documented rules, without any code of the simulator. It also writes the calls on a tape for `powercut`."""

    def __init__(self):
        self.tape = Tape()
        self.folders = {"": ROOT, "d": self.tape.directory("d")}
        self.names, self.name_calls, self.durable, self.contents = {}, [], set(), {}
        for call in (("create", "a"), ("write", "a", 0, OLD), ("sync", "a"), ("sync", "")):
            self.do(*call)

    def do(self, kind, path, *args):
        file = self.names.get(path)
        if kind == "create":
            folder, _, name = path.rpartition("/")
            self.contents[file := self.tape.file(name, self.folders[folder])] = [b""]
            self.name_calls.append({path: file})
        elif kind in ("remove", "rename"):
            self.name_calls.append({path: None} | dict.fromkeys(args, file))
            self.record(self.name_calls[-1])
        elif kind == "write":
            (at, data), now = args, self.contents[file][-1]
            self.contents[file].append(now[:at].ljust(at, b"\0") + data + now[at + len(data) :])
            self.tape.write(file, at, data)
        elif kind == "truncate":
            self.contents[file].append(self.contents[file][-1][: args[0]].ljust(args[0], b"\0"))
            self.tape.resize(file, *args)
        elif file:
            del self.contents[file][:-1]
            self.tape.sync(file)
        else:
            calls = enumerate(self.name_calls)
            self.durable |= {at for at, call in calls if any(name.rpartition("/")[0] == path for name in call)}
            self.tape.sync(self.folders[path])
        self.names = applied(self.name_calls)

    def record(self, call):
        parts = {}
        for path, file in call.items():
            folder, _, name = path.rpartition("/")
            parts.setdefault(self.folders[folder], []).append((name, file))
        self.tape.call(*(Names(one, tuple(parts[one]), *(parts.keys() - {one})) for one in parts))

    def states(self):
        found = set()
        for kept in product((False, True), repeat=len(self.name_calls)):
            if all(kept[at] for at in self.durable) and in_order(self.name_calls, kept):
                names = applied([call for call, is_kept in zip(self.name_calls, kept, strict=True) if is_kept])
                for contents in product(*(leftovers(self.contents[file]) for file in names.values())):
                    found.add(frozenset(zip(names, contents, strict=True)))
        return found

    def states_of_powercut(self):
        """Without those in which calls about one name are reordered."""
        disk, found = self.tape.disk(), set()
        for choice in map(disk.combination, range(disk.count(10**9))):
            if all(
                in_order(
                    [dict(call.names) for _, call in folder.pending],
                    [choice[disk._names_atom(node, at)] for at in range(len(folder.pending))],
                )
                for node, folder in disk.directories.items()
            ):
                files = disk.left(choice).entries.items()
                found.add(frozenset((path, file.data.ljust(file.size_bytes, b"\0")) for path, file in files if file))
        return found


def applied(calls):
    names = {path: file for call in calls for path, file in call.items()}
    return {path: file for path, file in names.items() if file}


def in_order(calls, kept):
    pairs = combinations(range(len(calls)), 2)
    return not any(kept[later] and not kept[first] and calls[first].keys() & calls[later] for first, later in pairs)


def leftovers(versions):
    sizes = {len(version) for version in versions}
    sizes |= {size for one, two in pairwise(versions) for size in range(len(one), len(two)) if size % 512 == 0}
    sectors = [{version[at : at + 512].ljust(512, b"\0") for version in versions} for at in range(0, max(sizes), 512)]
    return {b"".join(mix)[:size] for mix in product(*sectors) for size in sizes}


def drawn(seed):
    """A program, and the states of both models after each number of calls."""
    rng, model, calls = Random(seed), BruteForce(), []
    states = [(model.states(), model.states_of_powercut())]
    while len(calls) < 8:
        path, other = rng.sample(PATHS, 2)
        data = bytes([65 + len(calls)]) * rng.choice((3, 20, 600))
        write = ("write", path, rng.choice((0, 0, 0, 500, 600, 4090)), data)
        others = [("truncate", path, rng.choice((0, 10))), ("remove", path), ("sync", rng.choice(("", "d")))]
        call = rng.choice([write, ("rename", path, other), ("sync", path)] * 2 + others)
        model.do(*(call := call if path in model.names else ("create", path)))
        if len(found := model.states()) > 40:
            break
        calls.append(call)
        states.append((found, model.states_of_powercut()))
    return calls, states


def after(calls):
    model = BruteForce()
    for call in calls:
        model.do(*call)
    return model


def do(kind, path, *args):
    if kind in ("remove", "rename"):
        return getattr(os, kind)(path, *args)
    fd = os.open(path or ".", {"create": os.O_CREAT, "sync": os.O_RDONLY}.get(kind, os.O_WRONLY))
    if kind == "write":
        os.pwrite(fd, args[1], args[0])
    elif kind == "truncate":
        os.ftruncate(fd, *args)
    elif kind == "sync":
        os.fsync(fd)
    return os.close(fd)


def prepare(folder):
    (folder / "d").mkdir()
    (folder / "a").write_bytes(OLD)


def files_in(folder):
    return frozenset((path, (folder / path).read_bytes()) for path in PATHS if (folder / path).exists())


@pytest.mark.parametrize("seed", [0, 1, *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(2, 25))])
def test_a_sweep_tries_the_states_of_a_brute_force_model_and_of_powercut(seed) -> None:
    (calls, expected), done = drawn(seed), []
    tried = [set() for _ in expected]

    def program():
        done.clear()
        done.extend(do(*call) for call in calls)

    summary = check_crashes(
        program, setup=lambda: prepare(Path()), check=lambda: tried[len(done)].add(files_in(Path()))
    )
    assert ("only the source was synced" if seed == 14 else ", all ") in summary  # that program has such a rename
    assert summary.split("; not tried: ")[1:] == gaps(after(calls).tape.recording())
    for count, (found, (of_the_model, of_powercut)) in enumerate(zip(tried, expected, strict=True)):
        assert found == of_the_model, calls[:count]
        assert found == of_powercut != set(), calls[:count]


@pytest.mark.parametrize(
    ("calls", "has_gap"),
    [
        ([("truncate", "a", 1600)], False),
        ([("create", "b"), ("rename", "a", "d/a"), ("sync", "d")], False),
        ([("rename", "a", "d/a"), ("sync", ""), ("sync", "d")], False),
        ([("rename", "a", "d/a"), ("sync", ""), ("create", "b"), ("sync", "d")], True),
    ],
)
def test_the_models_agree_on_growth_and_on_renames_between_folders(calls, has_gap) -> None:
    model, tried = after(calls), {False: set(), True: set()}
    summary = check_crashes(
        lambda: [do(*call) for call in calls],
        setup=lambda: prepare(Path()),
        check=lambda returned: tried[returned].add(files_in(Path())),
    )
    assert tried[True] == model.states() == model.states_of_powercut()
    assert summary.split("; not tried: ")[1:] == gaps(model.tape.recording()) == [ONE_SIDED] * has_gap


def test_the_states_depend_on_neither_the_seed_nor_the_name_of_the_host() -> None:
    calls = [("create", "b"), ("write", "b", 0, b"n" * 600), ("rename", "b", "a")]

    async def test(world, name, found):
        prepare((host := world.host(name)).folder)
        with suppress(HostCrashed):
            await host.run(lambda: [do(*call) for call in calls])
        found.append(sorted(files_in(host.folder)))

    swept(test, "db", one := [], seed=1)
    swept(test, "laptop", two := [], seed=2)
    assert sorted(one) == sorted(two) and len(one) == 1 + 1 + 2 + 2 + 8 + 15 + 15


def test_a_sample_begins_with_all_lost_all_kept_and_single_names() -> None:
    names, found = frozenset("abcde"), []
    summary = check_crashes(
        lambda: [Path(name).mkdir() for name in sorted(names)],
        check=lambda returned: found.extend([frozenset(map(str, Path().iterdir()))] * returned),
        runs=1 + 2 + 4 + 8 + 12 + 12,
    )
    assert summary == "6 of 6 points of program, a sample of 39 disk states; for more, set `runs=` above 39"
    _, lost, kept, *singles = found
    assert (lost, kept) == (set(), names)
    assert set(singles) == {one for name in names for one in (frozenset(name), names - {name})}


@pytest.mark.parametrize("limit", ["host.SWEPT_VERSIONS", "disk.model.REPLACED_PAGES", "disk.states.TORN_PAGES"])
def test_a_limit_of_the_model_is_named(limit, monkeypatch) -> None:
    def program():
        for name in "abc":
            Path(name).unlink()
        with Path("log").open("r+b", buffering=0) as file:
            for data in (b"1", b"2"):
                os.pwrite(file.fileno(), data, 0)

    monkeypatch.setattr(f"shardkv.tools.simnet.{limit}", int("VERSIONS" in limit))
    summary = check_crashes(
        program,
        setup=lambda: [Path(name).write_text("0") for name in (*"abc", "log")],
        check=lambda: Path("log").exists(),
    )
    assert "all " not in summary and "not tried: some states of very many" in summary
