"""Tries the states that a power cut may leave: chooses them, makes their files, and has each one checked.

A state is named by the step of the recording at which the power was cut, and by what survived of all that was not synced:

    all          everything that was written so far, as after a mere kill
    none         only what was synced
    lost N       everything but one thing: sector, length or change of names N of those that were not synced
    only N       nothing but that one
    torn N       everything, but of the write in progress only its first N sectors
    short N      everything, but one file has a length between its durable and its newest one
    mixed N      a version of each thing by chance: any order of the writes between two syncs
    every N      combination N of the versions of all things; tried last, and only if all combinations fit into the limit

All kinds but the first are tried where most is at stake: before a sync ends, while a write is in progress, when the
program tells somebody something, and at its end. A seed decides the order of the states. Equal states are checked once.
"""

from __future__ import annotations

import os
import queue
import re
import shutil
import tempfile
import threading
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import asdict, dataclass, field
from itertools import islice, zip_longest
from pathlib import Path
from random import Random
from time import monotonic
from typing import Any, Protocol

from shardkv.tools.testkit.powercut.disk import (
    BEGIN,
    END,
    Choice,
    Disk,
    LossUnit,
    Mark,
    NameChanges,
    Recording,
    Resize,
    SocketData,
    Step,
    Sync,
    Tree,
    Write,
)
from shardkv.tools.testkit.powercut.rules import ONE_SIDED

PATIENCE_S = 60.0
"""A state that is not recovered after so long is a finding too."""


@dataclass(frozen=True, slots=True)
class CheckTask:
    """A state to recover, and what was owed by then. `told` is called with what is wrong, from any thread."""

    tree: Tree
    owed: dict[str, Any]
    told: Callable[[list[str]], None]


class StateChecker(Protocol):
    """Looks at states, one after another. Each job has one of its own."""

    def find_problems(self, root: Path, owed: dict[str, Any]) -> list[str]:
        """What is wrong with the files in `root`, one line each. `owed` is what a `PromiseTracker` said. The files may be
        changed."""
        ...

    def close(self) -> None:
        """There are no more states."""
        ...


class CheckerPool:
    """Recovers states as they are handed over; at most a few wait. Made by `open_checker_pool`."""

    def __init__(self, make_check: Callable[[], StateChecker], folder: Path, name: str, jobs: int) -> None:
        self._tasks: queue.Queue[CheckTask | None] = queue.Queue(2 * jobs)
        self._threads = []
        self.failed: BaseException | None = None
        for number in range(jobs):
            args = (make_check(), folder / str(number) / name)
            thread = threading.Thread(target=self._run_worker, args=args)
            thread.start()
            self._threads.append(thread)

    def put(self, task: CheckTask) -> None:
        """Hand over a state; waits for room."""
        self._tasks.put(task)

    def _run_worker(self, check: StateChecker, root: Path) -> None:
        while (task := self._tasks.get()) is not None:
            if self.failed is not None:
                continue
            try:
                task.tree.write(root)
                task.told(check.find_problems(root, task.owed))
                shutil.rmtree(root)
            except BaseException as error:  # noqa: BLE001  # tidy: it is raised where the tasks come from
                self.failed = error
        check.close()

    def close(self) -> None:
        """Wait for all of them. Raises what failed."""
        for _ in self._threads:
            self._tasks.put(None)
        for thread in self._threads:
            thread.join()
        if self.failed is not None:
            raise self.failed


def scratch_folder() -> str | None:
    """Where states are written: in memory, where there is such a place, for the syncs of a recovery ask nothing here."""
    memory = Path("/dev/shm")
    return str(memory) if memory.is_dir() and os.access(memory, os.W_OK) else None


@contextmanager
def open_checker_pool(make_check: Callable[[], StateChecker], name: str, jobs: int) -> Iterator[CheckerPool]:
    """`name` is that of the recorded directory. On leaving the block all that was handed over has been checked."""
    with tempfile.TemporaryDirectory(prefix="powercut-", dir=scratch_folder()) as folder:
        working = CheckerPool(make_check, Path(folder), name, jobs)
        try:
            yield working
        finally:
            working.close()


MIXED_PER_CUT = 8
"""So many states by chance for each moment."""
PREFIXES_PER_TURN = 6
"""See `prioritize_states`."""

_NAME = re.compile(r"(\d+):(all|none|lost|only|torn|short|mixed|every)(?::(\d+))?")


@dataclass(frozen=True, slots=True, order=True)
class CrashState:
    """One crash state: after `cut` steps of the recording, of this kind, number `number` of it."""

    cut: int
    kind: str
    number: int = 0

    def __str__(self) -> str:
        return f"{self.cut}:{self.kind}" + (f":{self.number}" if self.kind not in ("all", "none") else "")

    @classmethod
    def parse(cls, text: str) -> CrashState:
        """The inverse of `str`. `ValueError` says what is wrong."""
        found = _NAME.fullmatch(text)
        if found is None:
            raise ValueError(
                f"{text!r} names no state: it is CUT:all, CUT:none or CUT:lost|only|torn|short|mixed|every:NUMBER"
            )
        return cls(int(found[1]), found[2], int(found[3] or 0))

    def surviving_versions(self, disk: Disk, recording: Recording, seed: int) -> Choice:
        """The versions that survive, for a disk as of `cut`. `ValueError` if there is no such state."""
        atoms = disk.loss_units()
        if self.kind in ("lost", "only") and not self.number < len(atoms):
            raise ValueError(f"{self}: only {len(atoms)} things were not durable then")
        match self.kind:
            case "all":
                return {}
            case "none":
                return dict.fromkeys(atoms, 0)
            case "lost":
                return {list(atoms)[self.number]: 0}
            case "only":
                kept = list(atoms)[self.number]
                return {atom: 0 for atom in atoms if atom != kept}
            case "torn":
                written = disk.units_of_call(recording.steps[self.cut - 1].call)
                return dict(list(written.items())[self.number :])
            case "short":
                if self.number >= len(between := _intermediate_lengths(disk)):
                    raise ValueError(f"{self}: there were only {len(between)} such lengths then")
                return between[self.number]
            case "every":
                return disk.combination(self.number)
            case _:
                rng = Random(f"{seed}/{self.cut}/{self.number}")
                share = rng.choice((0.1, 0.5, 0.9))
                return {
                    atom: newest if rng.random() < share else rng.randrange(newest) for atom, newest in atoms.items()
                }


def _intermediate_lengths(disk: Disk) -> list[Choice]:
    return [{LossUnit(node, "size"): at} for node, file in disk.files.items() for at in range(1, len(file.sizes))]


def _is_crash_point(step: Step) -> bool:
    """What may be found, or is owed, is different from here on."""
    match step.action:
        case Sync():
            return step.moment is END
        case Write(synced=True):
            return True
        case Write() | Resize() | NameChanges() | Mark():
            return step.moment is BEGIN
        case SocketData(out=out):
            return out and step.moment is BEGIN
        case _:
            return False


def _is_barrier(step: Step) -> bool:
    """It makes something durable."""
    return step.moment is END and isinstance(step.action, Sync | Write) and _is_crash_point(step)


def exhaustive_cuts(recording: Recording, most: int) -> dict[int, int]:
    """The cuts that together have every state, each with its number of combinations. Empty if those are more than `most`.

    A write only adds to the states that are possible. So it is enough to cut before each step that makes something durable
    or tells somebody something, and at the end.
    """
    disk, found, total = Disk(), {}, 0
    for at, step in enumerate((*recording.steps, None)):
        is_due = (
            step is None or _is_barrier(step) or (isinstance(step.action, Mark | SocketData) and _is_crash_point(step))
        )
        if at >= recording.before and is_due:
            found[at] = disk.count(most + 1)
            if (total := total + found[at]) > most:
                return {}
        if step is not None:
            disk.apply_step(step)
    return found


def model_gaps(recording: Recording) -> list[str]:
    """What the model leaves out of this recording."""
    disk = Disk()
    for step in recording.steps[: recording.before]:
        disk.apply_step(step)
    disk.gaps.clear()
    for step in recording.steps[recording.before :]:
        if disk.unsynced_targets and step.moment is BEGIN and _is_crash_point(step):
            disk.gaps.add(ONE_SIDED)
        disk.apply_step(step)
    return sorted(disk.gaps | {ONE_SIDED} if disk.unsynced_targets else disk.gaps)


def candidate_states(recording: Recording) -> Iterator[CrashState]:
    """Every state that is worth a look, in the order of the recording."""
    disk = Disk()
    for step in recording.steps[: recording.before]:
        disk.apply_step(step)
    for at, step in enumerate(recording.steps[recording.before :], recording.before):
        if _is_barrier(step):
            yield from _lossy_states_at(at, disk)
        disk.apply_step(step)
        following = recording.steps[at + 1 : at + 2]
        is_half = following and (following[0].call, following[0].moment) == (step.call, step.moment)
        if not _is_crash_point(step) or (is_half and isinstance(step.action, NameChanges)):
            continue
        yield CrashState(at + 1, "all")
        if isinstance(step.action, Write) and step.moment is BEGIN:
            yield from (CrashState(at + 1, "torn", n) for n in range(1, len(disk.units_of_call(step.call))))
        if isinstance(step.action, Mark | SocketData):
            yield from _lossy_states_at(at + 1, disk)
    yield from _lossy_states_at(len(recording.steps), disk)


def _lossy_states_at(cut: int, disk: Disk) -> Iterator[CrashState]:
    """What a crash may leave at this moment beside everything."""
    count = len(disk.loss_units())
    if not count:
        return
    yield CrashState(cut, "none")
    yield from (CrashState(cut, "short", number) for number in range(len(_intermediate_lengths(disk))))
    for kind in ("lost", "only") if count > 1 else ():
        yield from (CrashState(cut, kind, number) for number in range(count))
    if count > 2:
        yield from (CrashState(cut, "mixed", number) for number in range(MIXED_PER_CUT))


def prioritize_states(
    recording: Recording, seed: int, stakes: Mapping[str, Sequence[int]] | None = None
) -> list[CrashState]:
    """All candidates, those to be looked at first in front: by turns one of each kind, but `PREFIXES_PER_TURN` prefixes, as
    the seed draws them. So a campaign that is long enough has every prefix, and a short one has some of each. `stakes` are
    the cuts at which something more is owed, by what: of each one comes in every turn, too, with all and with nothing."""
    kinds: dict[str, list[CrashState]] = {}
    for one in candidate_states(recording):
        kinds.setdefault(one.kind, []).append(one)
    rng = Random(seed)
    drawn = {kind: rng.sample(kinds[kind], len(kinds[kind])) for kind in sorted(kinds)}
    prefixes = drawn.get("all", [])
    queues = [prefixes[at::PREFIXES_PER_TURN] for at in range(PREFIXES_PER_TURN)]
    queues += [drawn[kind] for kind in drawn if kind != "all"]
    for name in sorted(stakes or {}):
        cuts = set((stakes or {})[name])
        found = [one for kind in ("all", "none") for one in drawn.get(kind, []) if one.cut in cuts]
        queues.append(rng.sample(found, len(found)))
    return list(dict.fromkeys(one for turn in zip_longest(*queues) for one in turn if one is not None))


SHOWN = 6
"""So many of the things that were lost are told by name."""


class PromiseTracker(Protocol):
    """Reads the recording along, and knows what the program owes."""

    def apply_step(self, step: Step) -> None:
        """See one step."""
        ...

    def owed(self) -> dict[str, Any]:
        """What the check of a state must know: what the program has told others so far. As JSON."""
        ...

    def covered(self) -> dict[str, int]:
        """How often the recorded program did what, for people."""
        ...


@dataclass(frozen=True, slots=True)
class RecordedProgram:
    """A recording, and how its states are checked. `target` names the program. `seed` decides which states are tried."""

    target: str
    seed: int
    recording: Recording
    make_witness: Callable[[], PromiseTracker]
    make_check: Callable[[], StateChecker]
    gaps: tuple[str, ...] = ()
    """What the recording leaves out."""


@dataclass(frozen=True, slots=True)
class StateFailure:
    """A state that was not recovered as it must be."""

    state: str
    wrong: list[str]
    owed: dict[str, Any]
    lost: list[str]
    kept: str = ""


@dataclass(slots=True)
class CampaignReport:
    """How a campaign went. `candidates` counts the states there are, by kind, and `looked` those that were made; many are
    equal. `distinct` counts them by their contents (`kinds`: the same by the kind that was first), `recovered` also by what
    was owed. `covered` is what the program did. `points` counts the cuts that were looked at. It is `complete` if every state
    of the model was tried, and there are no `gaps`."""

    target: str
    seed: int
    steps: int
    candidates: dict[str, int]
    distinct: int = 0
    recovered: int = 0
    looked: dict[str, int] = field(default_factory=dict)
    kinds: dict[str, int] = field(default_factory=dict)
    covered: dict[str, int] = field(default_factory=dict)
    failures: list[StateFailure] = field(default_factory=list)
    seconds: float = 0.0
    points: int = 0
    complete: bool = False
    gaps: list[str] = field(default_factory=list)

    def as_json(self) -> dict[str, Any]:
        """For `--json`."""
        return asdict(self)


def run_campaign(
    recorded: RecordedProgram,
    *,
    seed: int,
    states: int,
    jobs: int,
    keep: Path | None = None,
    told: Callable[[int], None] = lambda distinct: None,
) -> CampaignReport:
    """Recover `states` different states, or as many as there are. A failed state's files are kept below `keep`. `told` hears
    how many there were so far."""
    began = monotonic()
    recording = recorded.recording
    covered, stakes = _scan_recording(recorded)
    plan = prioritize_states(recording, seed, stakes)
    every = exhaustive_cuts(recording, states)
    rest = [CrashState(cut, "every", number) for cut, count in every.items() for number in range(count)]
    report = CampaignReport(recorded.target, seed, len(recording.steps), _count_by_kind(plan + rest), covered=covered)
    seen: set[tuple[str, str]] = set()
    contents: set[str] = set()
    cuts: set[int] = set()
    with open_checker_pool(recorded.make_check, recording.root, jobs) as working:
        for left in (iter(plan), iter(rest)):
            while (every or len(contents) < states) and (batch := list(islice(left, max(64, states - len(contents))))):
                work = _Batch(recording, recorded.make_witness(), seed, report, keep, working)
                work.run(sorted(batch), seen, contents, lambda: told(len(contents)))
                cuts.update(state.cut for state in batch)
    report.gaps = [*model_gaps(recording), *recorded.gaps]
    report.points, report.complete = len(cuts), bool(every) and not report.gaps
    report.distinct = len(contents)
    report.failures.sort(key=lambda failure: CrashState.parse(failure.state))
    report.seconds = round(monotonic() - began, 2)
    return report


def _scan_recording(recorded: RecordedProgram) -> tuple[dict[str, int], dict[str, list[int]]]:
    """What the program did, and the cuts at which something new is owed, by what, or something was marked, by its words."""
    witness = recorded.make_witness()
    before = witness.owed()
    stakes: dict[str, list[int]] = {}
    for cut, step in enumerate(recorded.recording.steps, 1):
        witness.apply_step(step)
        if isinstance(step.action, Mark | SocketData):
            owed = witness.owed()
            for name in owed:
                if owed[name] != before[name]:
                    stakes.setdefault(name, []).append(cut)
            before = owed
        if isinstance(step.action, Mark) and step.moment is BEGIN:
            stakes.setdefault(step.action.text.rstrip(" 0123456789\n"), []).append(cut)
    return witness.covered(), stakes


def _count_by_kind(states: Sequence[CrashState]) -> dict[str, int]:
    return dict(sorted(Counter(state.kind for state in states).items()))


class _Batch:
    """States in the order of the recording, so that it is walked through once."""

    def __init__(
        self,
        recording: Recording,
        witness: PromiseTracker,
        seed: int,
        report: CampaignReport,
        keep: Path | None,
        working: CheckerPool,
    ) -> None:
        self.recording = recording
        self.witness = witness
        self.seed = seed
        self.report = report
        self.keep = keep
        self.working = working
        self.disk = Disk()
        self.at = 0

    def run(
        self,
        batch: Sequence[CrashState],
        seen: set[tuple[str, str]],
        contents: set[str],
        told: Callable[[], None],
    ) -> None:
        """Hand over those that were not seen yet."""
        kinds = Counter(self.report.kinds)
        self.report.looked = dict(sorted((Counter(self.report.looked) + Counter(_count_by_kind(batch))).items()))
        for state in batch:
            while self.at < state.cut:
                self.disk.apply_step(self.recording.steps[self.at])
                self.witness.apply_step(self.recording.steps[self.at])
                self.at += 1
            choice = state.surviving_versions(self.disk, self.recording, self.seed)
            tree, owed = self.disk.surviving_tree(choice), self.witness.owed()
            key = (tree.digest, repr(owed))
            if key in seen:
                continue
            seen.add(key)
            if key[0] not in contents:
                contents.add(key[0])
                kinds[state.kind] += 1
            self.report.recovered += 1
            self.working.put(CheckTask(tree, owed, self._result_callback(state, choice, tree, owed)))
            told()
        self.report.kinds = dict(sorted(kinds.items()))

    def _result_callback(
        self, state: CrashState, choice: Choice, tree: Tree, owed: dict[str, Any]
    ) -> Callable[[list[str]], None]:
        lost = self._format_losses(choice)

        def told(wrong: list[str]) -> None:
            if not wrong:
                return
            kept = ""
            if self.keep is not None:
                folder = self.keep / str(state).replace(":", "-")
                tree.write(folder / self.recording.root)
                kept = str(folder / self.recording.root)
            self.report.failures.append(StateFailure(str(state), wrong, owed, lost, kept))

        return told

    def _format_losses(self, choice: Choice) -> list[str]:
        """What did not survive, in words."""
        paths, atoms = self.disk.paths(), self.disk.loss_units()
        gone = [atom for atom in atoms if choice.get(atom, atoms[atom]) < atoms[atom]]
        words = [self.disk.describe_loss(atom, paths) for atom in gone[:SHOWN]]
        return [*words, f"and {len(gone) - SHOWN} more"] if len(gone) > SHOWN else words
