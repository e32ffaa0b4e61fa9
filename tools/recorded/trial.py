"""One call of `check_crashes` with a folder: record the action, check its states, crash the recoveries, and report."""

from __future__ import annotations

import asyncio
import inspect
import os
import random
import tempfile
from ast import literal_eval
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from hashlib import blake2b
from itertools import islice
from pathlib import Path
from typing import Any, NamedTuple, TypeVar

from shardkv.tools.powercut.disk import BEGIN, Mark
from shardkv.tools.powercut.recording import SHARED_FILES, BadTrace
from shardkv.tools.recorded.folder import Tree, read_tree, write_tree
from shardkv.tools.recorded.forks import HANGS, Forks
from shardkv.tools.recorded.functions import Failure, Function, Misuse, call, has_busy_threads, refusal, requires
from shardkv.tools.recorded.lines import mark_lines
from shardkv.tools.recorded.memory import Memory
from shardkv.tools.recorded.replay import Owed, Replay, points
from shardkv.tools.recorded.watcher import ACKNOWLEDGED, LINE, READY, RETURNED, CheckWatcher, Watcher, first_mark
from shardkv.tools.simnet.base.current import playing
from shardkv.tools.simnet.disk.states import DiskState
from shardkv.tools.simnet.one_call import NOT_STRICT, SHOWN, keep_only, takes_returned
from shardkv.tools.simnet.sweeps.sweep import AFTER_A_FAILURE

RUNS_PER_RECOVERY = 10
WATCHED_CHECKS = 10
"""So many checks run under strace at most, until one has looked at the folder."""
ACKNOWLEDGE = "Write `action(acknowledge)`, call `acknowledge(value)` in it, and write `check(returned, acknowledged)`"
W = TypeVar("W", bound=Watcher)
Marker = Callable[[str], None]


class _Found(NamedTuple):
    """A state in which the check fails."""

    size: tuple[int, int]
    failure: Failure
    calls: list[str]
    tree: Tree


@dataclass
class Trial:
    """The folder is moved aside already, and `before` is what it held."""

    forks: Forks
    before: Tree
    action: Function
    check: Function
    setup: Function | None
    recover: Function | None
    runs: int
    strict: bool
    runner: asyncio.Runner | None = None

    def __post_init__(self) -> None:
        self.warnings: dict[str, None] = {}
        self._memory, self._random = Memory(self.check), random.getstate()
        self._arguments = 2 if requires(self.check, 1, "acknowledged") else int(takes_returned(self.check))
        self._real, self._acknowledged = [self.before], list[object]()
        self._seen, self._gaps, self._opened, self._changed_by_checks = set[bytes](), set[str](), set[str](), set[int]()
        self._passed: list[tuple[int, DiskState | None]] = []
        self._smallest, self._failures = dict[str, _Found](), Counter[str]()
        self._has_looked = self._is_sample = self._has_threads = False

    # --- in the forks ----------------------------------------------------------------------------------------------------

    def _program(self, mark: Marker) -> tuple[list[int], bool]:
        """Returns which of the check's variables it has changed, and whether threads have work left."""
        random.setstate(self._random)  # a fork seeds it anew
        self._memory.clear_caches()
        if self.setup:
            call(self.runner, self.setup)
        changed = self._memory.changed(self._memory.first)
        self._crashed(self.action, mark, *[partial(_acknowledge, mark)] * requires(self.action, 0, "acknowledge"))
        mark(RETURNED)
        return changed + self._memory.changed(self._memory.first), has_busy_threads()

    def _recovery(self, recover: Function, mark: Marker) -> None:
        self._memory.clear_caches()
        self._crashed(recover, mark)

    def _crashed(self, function: Function, mark: Marker, *args: object) -> None:
        mark(READY)
        mark_lines(lambda line: mark(LINE + line))
        call(self.runner, function, *args)

    def _check(self, owed: Owed) -> list[int]:
        """Returns which of its variables it has changed."""
        self._memory.clear_caches()
        if self.recover:
            call(self.runner, self.recover)
        was = self._memory.fingerprints() if self.recover else self._memory.first
        arguments = owed.returned, self._acknowledged[: owed.acknowledged]
        if (result := call(self.runner, self.check, *arguments[: self._arguments])) is False:
            raise AssertionError("the check returned False")
        if not isinstance(result, bool | None):
            raise Misuse(f"check_crashes: the check returned {result!r:.60}: use `assert`, or return True or False")
        return self._memory.changed(was)

    # --- in the test -----------------------------------------------------------------------------------------------------

    def run(self) -> str:
        """Returns the summary."""
        __tracebackhide__ = True
        if self._arguments == 2 and list(inspect.signature(self.check).parameters)[1:2] == ["returned"]:
            raise TypeError(f"check_crashes: the check's arguments are in the wrong order. {ACKNOWLEDGE}")
        (changed, is_busy), end = self._record(self._program, self.before, Owed(), "setup or the action")
        self._gaps.update(["what threads do after the action returns (join them in it)"] * is_busy)
        if self.forks.has_killed_children:
            self._gaps.add("what child processes do after the action returns (wait for them in it)")
        if not end.has_changed:
            raise refusal(f"the action changed no file in {self.forks.folder}, so no power cut can harm it")
        self._real.append(read_tree(self.forks.folder))
        marks = [one.action.text for one in end.watcher.steps if one.moment is BEGIN and isinstance(one.action, Mark)]
        self._acknowledged = [literal_eval(text[1:]) for text in marks if text[0] == ACKNOWLEDGED]
        if bool(self._acknowledged) != (self._arguments == 2):
            what = "the check does not take the values" if self._acknowledged else "the action acknowledged nothing"
            self._doubt(f"{what}. {ACKNOWLEDGE}")
        self._seen.add(_key(tree := end.tree(), end.owed))
        failure = self._try(tree, end.owed)
        self._doubt_variables(changed)
        if failure:
            text = (
                f"the check fails in a new process, although the action returned and no write was lost: {failure.title}"
            )
            raise AssertionError(text) from failure.error()
        self._passed.append((end.cut, None))
        self._sweep(end.watcher, Owed(), self.runs - 1)
        tried = self._crash_recoveries(self.recover, end.watcher) if self.recover and not self._failures else ""
        if not self._has_looked and not self._failures:
            self._doubt(f"the check never looked at a file in {self.forks.folder}. Let it read from the disk")
        written = {name for name, entry in tree.items() if entry.inode in end.written}
        is_unread = bool(written) and not written & self._opened
        if is_unread and self._memory.can_cache and not self._failures:
            self._doubt(
                f"the check did not open {min(written)!r}, so a cache may have answered. Make new objects in it"
            )
        return self._report(tried, is_unread=is_unread)

    def _traced(self, function: Callable[[Marker], object], tree: Tree, kind: type[W], who: str) -> tuple[Any, W]:
        def mark(text: str) -> None:
            marks.write(os.fsencode(text))

        def marked() -> object:
            mark(first_mark())
            return function(mark)

        __tracebackhide__ = True
        with tempfile.NamedTemporaryFile(prefix="trace-") as trace, Path(os.devnull).open("wb", 0) as marks:
            watcher = kind(self.forks.folder, tree, marks.fileno())
            result = self.forks.record(marked, Path(trace.name), marks.fileno(), kind.also)
            try:
                if not isinstance(result, Failure):
                    watcher.read(Path(trace.name))
            except BadTrace as error:
                raise refusal(str(error)) from None
        for escape in watcher.escapes()[:1]:
            self._doubt(f"{who} {escape}. That is outside of the folder, so no power cut undoes it")
        return result, watcher

    def _record(self, function: Callable[[Marker], object], tree: Tree, owed: Owed, who: str) -> tuple[Any, Replay]:
        __tracebackhide__ = True
        write_tree(self.forks.folder, tree, *self._real)
        result, watcher = self._traced(function, tree, Watcher, who)
        if isinstance(result, Failure):
            error = result.error()
            error.add_note(f"check_crashes: {who} fails, although it was not crashed.")
            raise error
        end = Replay(watcher, owed, self._gaps).to(len(watcher.steps))
        self._has_threads |= len(watcher.threads) > 1
        real, told = ({(name, one[name].content) for name in one} for one in (read_tree(self.forks.folder), end.tree()))
        for name in sorted(name for name, _ in real ^ told if not name.endswith(SHARED_FILES)):
            raise refusal(
                f"{name!r} is not as the recording says. It was changed by a process that the action did not start, by "
                "an unknown call, or by two writes at the same moment"
            )
        return result, end

    def _try(self, tree: Tree, owed: Owed) -> Failure | None:
        __tracebackhide__ = True
        write_tree(self.forks.folder, tree, *self._real)
        if self._has_looked or len(self._seen) > WATCHED_CHECKS:
            result = self.forks.run(partial(self._check, owed))
        else:
            result, watcher = self._traced(lambda _: self._check(owed), tree, CheckWatcher, "the check")
            self._has_looked, self._opened = watcher.has_looked, watcher.opened
        if isinstance(result, Failure):
            if result.ends_test:
                raise result.error()
            return result
        self._changed_by_checks.update(result)
        for variable in (self._memory.variables[at] for at in result):
            if variable.is_direct:
                text = f"the check changes `{variable.name}`, but only in its own process: the test will not see that"
                self.warnings[text] = None
        return None

    def _sweep(self, watcher: Watcher, owed: Owed, runs: int, earlier: Sequence[str] = ()) -> None:
        """In each round, each point gets a share of the runs for its next states. The end gets a larger one."""
        __tracebackhide__ = True
        waiting, most = dict.fromkeys(points(watcher), 0), 2
        while waiting:
            replay, for_the_end = Replay(watcher, owed, self._gaps), runs // 4 * (len(watcher.steps) in waiting)
            share = min(most, max((runs - for_the_end) // len(waiting), 1))
            for cut in sorted(islice(waiting, max(runs - for_the_end, 1))):
                left = max(share, for_the_end) if cut == len(watcher.steps) else share
                done = waiting.pop(cut)
                for at, state in islice(enumerate(replay.to(cut).states()), done, None):
                    if (key := _key(tree := replay.tree(state), replay.owed)) in self._seen:
                        continue
                    if not runs or HANGS in self._failures:
                        self._is_sample = True
                        return
                    if not left:
                        waiting[cut] = at
                        break
                    self._seen.add(key)
                    runs, left = runs - 1, left - 1
                    if failure := self._try(tree, replay.owed):
                        if not self._failures:  # a smaller state may fail, too
                            runs, left = min(runs, 2 * AFTER_A_FAILURE), AFTER_A_FAILURE
                        lost, calls = replay.explain(state)
                        self._note(_Found((lost, cut), failure, [*earlier, *calls], tree))
                    elif self.recover and not earlier:
                        self._passed.append((cut, state))
            most *= 4

    def _note(self, found: _Found) -> None:
        self._failures[cause := found.failure.cause] += 1
        self._smallest[cause] = min(self._smallest.get(cause, found), found, key=lambda one: one.size)

    def _crash_recoveries(self, recover: Function, watcher: Watcher) -> str:
        """They share another `runs` states."""
        __tracebackhide__ = True
        end, *others = self._passed
        chosen = [end, *random.Random(0).sample(others, min(len(others), self.runs // RUNS_PER_RECOVERY))]
        replay, until, done = Replay(watcher, Owed(), self._gaps), len(self._seen) + self.runs, 0
        for cut, state in sorted(chosen, key=lambda one: one[0]):
            if not self._failures:
                tree, calls = replay.to(cut).tree(state), [*replay.explain(state)[1], "then, in the recovery:"]
                _, recovered = self._record(partial(self._recovery, recover), tree, replay.owed, "the recovery")
                self._sweep(recovered.watcher, replay.owed, (until - len(self._seen)) // (len(chosen) - done), calls)
                done += 1
        self._is_sample |= done < len(self._passed)
        return f", with crashes in {done} of {len(self._passed)} recoveries"

    def _doubt_variables(self, changed: list[int]) -> None:
        __tracebackhide__ = True
        for at in changed:
            variable = self._memory.variables[at]
            if variable.is_direct or at not in self._changed_by_checks:  # otherwise it is a cache that gets filled anew
                self._doubt(
                    f"the check uses `{variable.name}`, which setup or the action has changed in another process, so the "
                    "check sees the old value. Make new objects in the check; pass it values with `action(acknowledge)` and "
                    "`check(returned, acknowledged)`",
                    is_certain=variable.is_near,
                )

    def _doubt(self, text: str, *, is_certain: bool = True) -> None:
        __tracebackhide__ = True
        if self.strict and is_certain:
            raise refusal(f"{text}. {NOT_STRICT}")
        self.warnings[text] = None

    def _report(self, recoveries: str, *, is_unread: bool) -> str:
        __tracebackhide__ = True
        is_whole, count = not self._is_sample and not self._gaps, len(self._seen)
        states = f"{'all ' * is_whole}{'a sample of ' * self._is_sample}{count} disk state{'s' * (count != 1)}"
        parts = [states + " of one order of the threads and processes" * self._has_threads + recoveries]
        if self._failures:
            parts.append(f"the check fails in {self._failures.total()}")
        else:
            parts += [f"for more, set `runs=` above {self.runs}"] * self._is_sample
            parts += ["the check opened no file that the action wrote"] * is_unread
        summary = "; ".join([*parts, *(f"not tried: {gap}" for gap in sorted(self._gaps))])
        playing.summaries.append((summary, is_whole and not self._failures))
        if not self._failures:
            return summary
        causes, lines = sorted(self._smallest.values(), key=lambda found: found.size), []
        for _, failure, calls, tree in causes[:SHOWN]:
            keep_only(copy := tempfile.mkdtemp(prefix="crash-"), failure.cause)
            write_tree(Path(copy, "folder"), tree, *self._real)
            lines += [failure.title, *(f"  {line}" for line in calls), f"  a copy of that folder: {copy}/folder", ""]
        lines += [f"also: {found.failure.title}" for found in causes[SHOWN:]]
        text = "the check fails after a power cut: " + "\n".join([*lines, summary])
        raise AssertionError(text) from causes[0].failure.error()


def _acknowledge(mark: Marker, value: object) -> None:
    with suppress(ValueError, SyntaxError):
        if literal_eval(text := repr(value)) == value:
            return mark(ACKNOWLEDGED + text)
    raise Misuse(
        "check_crashes: acknowledge takes numbers, strings, bytes, None, and tuples, lists, sets and dicts of these, "
        f"not {value!r:.60}"
    )


def _key(tree: Tree, owed: Owed) -> bytes:
    """Equal for states that a check cannot tell apart."""
    digest, first = blake2b(repr(owed).encode(), digest_size=16), dict[int, str]()
    for name, (content, inode, _) in tree.items():
        data = content if isinstance(content, bytes) else b""
        digest.update(repr((name, first.setdefault(inode, name), len(data) or content)).encode())
        digest.update(data)
    return digest.digest()
