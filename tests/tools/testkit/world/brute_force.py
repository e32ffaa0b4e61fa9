"""Random small programs, and their disk states by brute force."""

from __future__ import annotations

import os
from itertools import combinations, pairwise, product
from random import Random

from shardkv.tools.testkit.powercut.disk import ROOT_NODE, NameChanges
from tests.tools.testkit.powercut.manual_recording import ManualRecording

OLD = b"o" * 600
PATHS = ("a", "b", "d/a")


class BruteForce:
    """The documented rules, without any code of the simulator. It also writes the calls on a tape for `powercut`."""

    def __init__(self):
        self.tape = ManualRecording()
        self.folders = {"": ROOT_NODE, "d": self.tape.directory("d")}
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
            calls = enumerate(self.name_calls)  # the last name of a rename is its target
            self.durable |= {at for at, call in calls if [*call][-1].rpartition("/")[0] == path}
            self.tape.sync(self.folders[path])
        self.names = apply_calls(self.name_calls)

    def record(self, call):
        parts = {}
        for path, file in call.items():
            folder, _, name = path.rpartition("/")
            parts.setdefault(self.folders[folder], []).append((name, file))
        self.tape.call(*(NameChanges(one, tuple(parts[one]), *(parts.keys() - {one})) for one in parts))

    def states(self):
        found = set()
        for kept in product((False, True), repeat=len(self.name_calls)):
            if all(kept[at] for at in self.durable) and keeps_call_order(self.name_calls, kept):
                names = apply_calls([call for call, is_kept in zip(self.name_calls, kept, strict=True) if is_kept])
                for contents in product(*(possible_contents(self.contents[file]) for file in names.values())):
                    found.add(frozenset(zip(names, contents, strict=True)))
        return found

    def states_of_powercut(self):
        """Without those in which calls about one name are reordered."""
        disk, found = self.tape.disk(), set()
        for choice in map(disk.combination, range(disk.count(10**9))):
            if all(
                keeps_call_order(
                    [dict(call.names) for _, call in folder.pending],
                    [choice[disk._name_change_unit(node, at)] for at in range(len(folder.pending))],
                )
                for node, folder in disk.directories.items()
            ):
                files = disk.surviving_tree(choice).entries.items()
                found.add(frozenset((path, file.data.ljust(file.size_bytes, b"\0")) for path, file in files if file))
        return found


def apply_calls(calls):
    names = {path: file for call in calls for path, file in call.items()}
    return {path: file for path, file in names.items() if file}


def keeps_call_order(calls, kept):
    pairs = combinations(range(len(calls)), 2)
    return not any(kept[later] and not kept[first] and calls[first].keys() & calls[later] for first, later in pairs)


def possible_contents(versions):
    sizes = {len(version) for version in versions}
    sizes |= {size for one, two in pairwise(versions) for size in range(len(one), len(two)) if size % 512 == 0}
    sectors = [{version[at : at + 512].ljust(512, b"\0") for version in versions} for at in range(0, max(sizes), 512)]
    return {b"".join(mix)[:size] for mix in product(*sectors) for size in sizes}


def random_program(seed):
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
