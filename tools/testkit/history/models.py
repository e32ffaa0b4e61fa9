"""The models of common objects: a register, a counter, a set, a queue and a lock. `MODELS` has all of them by name,
with those for keys with versions and for transactions.

Each class defines the object's behaviour in `apply`. The rest of a class only makes the search faster: it finds out
from the answers when an operation must have happened.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from itertools import accumulate
from numbers import Real
from typing import Any, NamedTuple

from shardkv.tools.testkit.history.history import FOREVER, NOT_TOLD, Op, format_value, to_hashable
from shardkv.tools.testkit.history.linearizability import VersionedModel
from shardkv.tools.testkit.history.search import IMPOSSIBLE, CertainlyHappenedOp, ClassifiedOps, Impossible, Model
from shardkv.tools.testkit.history.transactions import AppendModel


def _null_as_unknown(op: Op) -> Op:
    """Return `op` with an answer of None replaced by `NOT_TOLD`. This is for operations that cannot really return
    null."""
    return replace(op, answer=NOT_TOLD) if op.answer is None else op


def _reject_unexpected_answer(op: Op) -> Op:
    """Return `op`. Raises `ValueError` if it succeeded with an answer other than null or False, which means refused."""
    if op.result == "ok" and not any(op.answer is known for known in (NOT_TOLD, None, False)):
        raise ValueError(f"{op.op} returns nothing, so its answer cannot be checked: leave it out")
    return op


def _check_answer_type(op: Op, kinds: tuple[type, ...], words: str) -> Op:
    """Return `op`. Raises `ValueError` if it succeeded with an answer of a type outside `kinds`, which `words`
    describes. None and `NOT_TOLD` always pass."""
    if op.result == "ok" and op.answer not in (NOT_TOLD, None) and not isinstance(op.answer, kinds):
        raise ValueError(f"the answer of {op.op} is {words}, not {op.answer!r:.40}")
    return op


class RegisterModel(Model):
    """A value. "write" replaces it, "read" returns it. "cas" takes [old, new]: it writes the new value if the current
    one is the old one, and is refused otherwise."""

    ops = ("read", "write", "cas")
    reads = _without_value = ("read",)
    any_client = True

    def apply(self, state: Any, op: Op) -> tuple[Any, Any] | None:
        """Apply a read, write or cas to the value `state`. Return the new value and the answer, or None if a cas is
        refused."""
        if op.op == "read":
            return state, state
        if op.op == "write":
            return op.value, None
        old, new = op.value
        return (new, True) if state == old else None

    def _normalize_file_op(self, op: Op) -> Op:
        if op.op == "write":
            return _reject_unexpected_answer(op)
        if op.op == "cas":
            return _null_as_unknown(op)
        return op

    def _has_answer(self, op: Op) -> bool:
        if op.result == "ok" and op.op != "read":
            return op.op == "cas"
        return super()._has_answer(op)

    def _revealed_state(self, op: Op) -> Any:
        if op.op == "read":
            return IMPOSSIBLE if op.answer is NOT_TOLD else op.answer
        return op.value if op.op == "write" else op.value[1]

    def _classify_ops(self, ops: Sequence[Op]) -> ClassifiedOps:
        """Divide `ops` into known and unknown ones. An unknown write did happen if a value that only it wrote has been
        seen."""
        writers, first_seen = self._uses_of_values(ops)
        # A refused cas shows that the register had another value than expected, but not which.
        any_refused = any(op.result == "refused" or (op.op == "cas" and op.answer is False) for op in ops)
        known: list[CertainlyHappenedOp] = []
        rest: list[Op] = []
        for op in ops:
            # If the servers' logs tell whether it `happened`, the base class settles it.
            is_unknown_write = op.op == "write" and op.result == "maybe" and op.happened is None
            if not is_unknown_write:
                rest.append(op)
            elif writers[op.value] == 1 and first_seen.get(op.value, FOREVER) < FOREVER:
                # Nothing else wrote this value, so the write happened before the value was seen. If that was before its
                # own start, `max` keeps the write possible, so that the search blames the reader.
                known.append(CertainlyHappenedOp(replace(op, result="ok", end=max(op.start, first_seen[op.value])), op))
            elif op.value in first_seen or any_refused:
                # A value that nobody has seen can only explain a refusal. Without one, the write is dropped.
                rest.append(op)
        others = super()._classify_ops(rest)
        return ClassifiedOps.sorted_by_start([*known, *others.known], others.unknown)

    def _uses_of_values(self, ops: Sequence[Op]) -> tuple[Counter[Any], dict[Any, float]]:
        """Return two mappings by value: the number of its possible writers, and the time by which a client had first
        seen it.

        That time is `FOREVER` if it is not certain that, or when, the value was seen. The initial state counts as a
        writer.
        """
        first_seen: dict[Any, float] = {self.initial: FOREVER}
        writers = Counter([self.initial])
        for op in ops:
            if op.op == "write":
                writers[op.value] += 1
            elif op.op == "cas":
                writers[op.value[1]] += 1
                expected = op.value[0]
                # Only a cas that succeeded has certainly seen the value that it expected.
                seen_at = op.end if op.result == "ok" and op.answer is not False else FOREVER
                first_seen[expected] = min(first_seen.get(expected, FOREVER), seen_at)
            elif op.result == "ok" and op.answer is not NOT_TOLD:
                first_seen[op.answer] = min(first_seen.get(op.answer, FOREVER), op.end)
            elif op.happened and op.answer is not NOT_TOLD:
                # The servers' logs tell what this read found, but not when.
                first_seen.setdefault(op.answer, FOREVER)
        return writers, first_seen


class CounterModel(Model):
    """A number, 0 at the beginning. "add" adds its value, or 1 if it has none, and returns the new number. "read"
    returns the number."""

    initial = 0
    ops = ("add", "read")
    reads = _without_value = ("read",)
    any_client = True

    def apply(self, state: int, op: Op) -> tuple[int, int]:
        """Apply an add or a read to the number `state`. Return the resulting number twice: as the new state and as the
        answer."""
        after = state if op.op == "read" else state + (1 if op.value is None else op.value)
        return after, after

    def _normalize_file_op(self, op: Op) -> Op:
        return _check_answer_type(op if op.op == "read" else _null_as_unknown(op), (Real,), "a number")

    def _revealed_state(self, op: Op) -> Any:
        return IMPOSSIBLE if op.answer is NOT_TOLD else op.answer

    def _commutes(self, ops: Sequence[Op]) -> bool:
        return True


class SetModel(Model):
    """A set, empty at the beginning. "add" and "remove" take a member and return whether the set changed. "contains"
    returns whether the member is there, and "read" returns all members."""

    ops = ("add", "remove", "contains", "read")
    reads = ("contains", "read")
    _without_value = ("read",)
    any_client = True

    def __init__(self, initial: Iterable[Any] = ()) -> None:
        super().__init__()
        self._bits: dict[Any, int] = {}
        """The bit number of each member. A state is an integer with one bit per member, which is much faster than a
        frozenset."""
        self.initial = self._to_bitmask(to_hashable(initial))

    def _member_bit(self, member: Any) -> int:
        return 1 << self._bits.setdefault(member, len(self._bits))

    def _to_bitmask(self, members: Iterable[Any]) -> int:
        numbers = [self._bits.setdefault(member, len(self._bits)) for member in members]
        found = bytearray(max(numbers, default=0) // 8 + 1)
        for number in numbers:
            found[number >> 3] |= 1 << (number & 7)
        return int.from_bytes(found, "little")

    def apply(self, state: int, op: Op) -> tuple[int, Any]:
        """Apply `op` to the set whose members are the bits of `state`. Return the new state and the answer."""
        if op.op == "read":
            return state, state
        bit = self._member_bit(op.value)
        there = state & bit != 0
        if op.op == "contains":
            return state, there
        if op.op == "add":
            return state | bit, not there
        return state & ~bit, there

    def _normalize_file_op(self, op: Op) -> Op:
        if op.op == "read":
            return _check_answer_type(op, (tuple, frozenset), "a list of members")
        return op if op.op == "contains" else _null_as_unknown(op)

    def _revealed_state(self, op: Op) -> Any:
        return self._to_bitmask(op.answer or ()) if op.op == "read" and op.answer is not NOT_TOLD else IMPOSSIBLE

    def _commutes(self, ops: Sequence[Op]) -> bool:
        return all(op.op != "remove" for op in ops)

    def _classify_ops(self, ops: Sequence[Op]) -> ClassifiedOps:
        """Divide `ops` into known and unknown ones. An unknown add did happen if a read shows a member that only it
        added."""
        adds = Counter(op.value for op in ops if op.op == "add")
        pairs, first_seen = self._encode_reads(ops)
        known: list[CertainlyHappenedOp] = []
        rest: list[Op] = []
        for encoded, op in pairs:
            is_only_add = op.op == "add" and adds[op.value] == 1
            # -1 is never in `first_seen`. With several adds of a member, a read proves none of them.
            number = self._bits.get(op.value, -1) if is_only_add else -1
            # If the servers' logs tell whether it `happened`, the base class settles it.
            is_unknown = op.result == "maybe" and op.happened is None
            # A member that was there from the beginning proves no add.
            if is_unknown and number in first_seen and not self.initial >> number & 1:
                # If the member was seen before the add began, `max` keeps the add possible, so the search blames the
                # read.
                known.append(CertainlyHappenedOp(replace(op, result="ok", end=max(op.start, first_seen[number])), op))
            elif encoded is not op:
                # The search compares bits, but the verdict shows members.
                known.append(CertainlyHappenedOp(encoded, op))
            else:
                rest.append(op)
        others = super()._classify_ops(rest)
        return ClassifiedOps.sorted_by_start([*known, *others.known], others.unknown)

    def _encode_reads(self, ops: Sequence[Op]) -> tuple[list[tuple[Op, Op]], dict[int, float]]:
        """Convert the answers of reads from lists of members to bit masks.

        Return an `(encoded, original)` pair for each operation, and a dict that maps a member's bit number to the end
        time of the first read that showed it.
        """
        seen = 0
        first_seen: dict[int, float] = {}
        pairs: list[tuple[Op, Op]] = []
        for op in sorted(ops, key=lambda op: op.end):
            encoded = op
            if op.op == "read" and op.result == "ok" and op.answer is not NOT_TOLD:
                # The answer null stands for the empty set.
                encoded = replace(op, answer=self._to_bitmask(op.answer or ()))
                first_seen |= dict.fromkeys(_indexes_of_one_bits(encoded.answer & ~seen), op.end)
                seen |= encoded.answer
            elif op.op == "read" and op.happened and op.answer is not NOT_TOLD:
                # The servers' logs tell what this read found, but not when, so it sets no time in `first_seen`.
                encoded = replace(op, result="ok", end=FOREVER, answer=self._to_bitmask(op.answer or ()))
            pairs.append((encoded, op))
        return pairs, first_seen

    def _format_state(self, state: int) -> str:
        there = set(_indexes_of_one_bits(state))
        return format_value(frozenset(member for member, number in self._bits.items() if number in there))


def _indexes_of_one_bits(bits: int) -> Iterator[int]:
    """Yield the numbers of the bits that are 1."""
    for index, byte in enumerate(bits.to_bytes(bits.bit_length() // 8 + 1, "little")):
        for number in range(8) if byte else ():
            if byte >> number & 1:
                yield 8 * index + number


class QueueModel(Model):
    """A queue: first in, first out. "enqueue" takes a value. "dequeue" removes the oldest value and returns it, or None
    if the queue is empty."""

    initial = ()
    ops = ("enqueue", "dequeue")
    _without_value = ("dequeue",)
    any_client = True

    def apply(self, state: tuple[Any, ...], op: Op) -> tuple[tuple[Any, ...], Any]:
        """Apply an enqueue or a dequeue to the tuple `state`. Return the new state and the answer."""
        if op.op == "enqueue":
            return (*state, op.value), None
        return (state[1:], state[0]) if state else (state, None)

    def _normalize_file_op(self, op: Op) -> Op:
        return _reject_unexpected_answer(op) if op.op == "enqueue" else op

    def _has_answer(self, op: Op) -> bool:
        return (op.op == "dequeue" or op.result != "ok") and super()._has_answer(op)

    def _partition_value(self, op: Op) -> Any:
        if _dequeues_unknown_value(op) or _enqueues_null(op):
            return IMPOSSIBLE
        value = op.value if op.op == "enqueue" else op.answer
        return NOT_TOLD if value in self.initial else value

    def _classify_ops(self, ops: Sequence[Op]) -> ClassifiedOps:
        """Divide `ops` into known and unknown ones, and narrow the times of the enqueues by the order of the dequeues.

        If one value was dequeued before another, it was also enqueued before it. Without this rule, the search would
        notice a wrong order of two values only when they are dequeued.
        """
        if None in self.initial or any(map(_enqueues_null, ops)):
            return super()._classify_ops(ops)  # the rules below take the answer null for an empty queue
        # Initial values count too: an enqueue of the same value is then not its only source.
        added = Counter(op.value for op in ops if op.op == "enqueue") + Counter(self.initial)
        # `_classify_uncertain_enqueues` sorts those out. One that `happened` according to the servers' logs is known.
        without_unknown_enqueues = [op for op in ops if op.op == "dequeue" or op.result != "maybe" or op.happened]
        plain = super()._classify_ops(without_unknown_enqueues)
        # A refused dequeue is known too, but has removed nothing.
        dequeues = [op for op, _, _ in plain.known if op.op == "dequeue" and op.result == "ok"]
        # A dequeue can be matched with its enqueue only if the value is unique.
        removed_by = {op.answer: op for op in dequeues if added[op.answer] == 1}
        intervals, known = _split_certain_enqueues(plain, added, removed_by)
        proven_stays, unknown = _classify_uncertain_enqueues(ops, added, removed_by)
        intervals += proven_stays
        possible = _make_dequeue_feasibility_test(intervals, added, removed_by)
        for op, recorded, _ in plain.known:
            if op.op == "dequeue":
                # An operation that ends before it begins fails the search at once. The lowest `rank` is tried first.
                known.append(
                    CertainlyHappenedOp(op if possible(op) else replace(op, end=-FOREVER), recorded, rank=-FOREVER)
                )
        return ClassifiedOps.sorted_by_start([*_narrow_enqueue_times(intervals), *known], plain.unknown + unknown)


class QueuedInterval(NamedTuple):
    """The time that a unique value spent in the queue.

    `enqueue` is its enqueue as the search uses it, and `recorded` is the same enqueue as it was recorded. `out_start`
    and `out_end` are the times of its dequeue, or `FOREVER` if it has none.
    """

    enqueue: Op
    recorded: Op
    out_start: float
    out_end: float


def _dequeues_unknown_value(op: Op) -> bool:
    """Return whether `op` is a dequeue that did happen, but whose answer is not recorded."""
    return op.op == "dequeue" and op.answer is NOT_TOLD and (op.result == "ok" or bool(op.happened))


def _enqueues_null(op: Op) -> bool:
    return op.op == "enqueue" and op.value is None


def _split_certain_enqueues(
    plain: ClassifiedOps, added: Counter[Any], removed_by: Mapping[Any, Op]
) -> tuple[list[QueuedInterval], list[CertainlyHappenedOp]]:
    """Divide the known enqueues into those for which it is known when (or that never) their value was dequeued, and the
    others.

    `added` counts the sources of each value, and `removed_by` maps each unique value to its dequeue.
    """
    has_unknown_dequeue = any(ops[0].op == "dequeue" for ops in plain.unknown)
    may_leave_unseen = has_unknown_dequeue or any(_dequeues_unknown_value(one.op) for one in plain.known)
    intervals: list[QueuedInterval] = []
    others: list[CertainlyHappenedOp] = []
    for op, recorded, _ in plain.known:
        if op.op != "enqueue":
            continue
        if op.value in removed_by:
            dequeue = removed_by[op.value]
            intervals.append(QueuedInterval(op, recorded, dequeue.start, dequeue.end))
        elif not may_leave_unseen and added[op.value] == 1:
            intervals.append(QueuedInterval(op, recorded, FOREVER, FOREVER))  # no dequeue can have taken it
        else:
            # Nobody knows when its value left, so it is tried after those whose order is known.
            others.append(CertainlyHappenedOp(op, recorded, rank=FOREVER))
    return intervals, others


def _classify_uncertain_enqueues(
    ops: Sequence[Op], added: Counter[Any], removed_by: Mapping[Any, Op]
) -> tuple[list[QueuedInterval], list[list[Op]]]:
    """Sort out the enqueues whose outcome is unknown.

    Return a `QueuedInterval` for each one that a dequeue proves to have happened, and the groups of equivalent enqueues
    that the search must still try.
    """
    intervals: list[QueuedInterval] = []
    classes: list[list[Op]] = []
    unseen: list[Op] = []
    for op in ops:
        if op.op == "enqueue" and op.result == "maybe" and op.happened is None:
            if (dequeue := removed_by.get(op.value)) is not None:
                # If the dequeue ended before the enqueue began, `max` keeps the enqueue possible, so the dequeue is
                # blamed.
                done = replace(op, result="ok", end=max(op.start, dequeue.end))
                intervals.append(QueuedInterval(done, op, dequeue.start, dequeue.end))
            elif added[op.value] > 1:
                # A dequeue may have got this value from either enqueue.
                classes.append([op])
            else:
                unseen.append(op)
    # A value that nobody has seen can only explain what a dequeue without an answer took, and any of them will do.
    if unseen and any(map(_dequeues_unknown_value, ops)):
        classes.append(unseen)
    return intervals, classes


def _narrow_enqueue_times(intervals: Sequence[QueuedInterval]) -> Iterator[CertainlyHappenedOp]:
    """Yield the enqueues of `intervals` with their time spans narrowed by the FIFO rule.

    A value was enqueued after all values that were dequeued before it, and before all values that were dequeued after
    it.
    """
    deadlines = _enqueue_deadlines(intervals)
    first_out_first = sorted(intervals, key=lambda interval: interval.out_end)
    latest_start = [*accumulate((interval.enqueue.start for interval in first_out_first), max)]
    left_before = 0  # how many values certainly left before this one
    for interval in sorted(intervals, key=lambda interval: interval.out_start):
        # Equal times count as concurrent. The bound is defensive: the loop stops at `interval` itself, unless its
        # dequeue was recorded with an end before its start.
        while left_before < len(intervals) and first_out_first[left_before].out_end < interval.out_start:
            left_before += 1
        start = max(interval.enqueue.start, latest_start[left_before - 1] if left_before else -FOREVER)
        narrow = replace(interval.enqueue, start=start, end=min(interval.enqueue.end, deadlines[interval.recorded]))
        # The search first tries the enqueues in the order in which their values left.
        yield CertainlyHappenedOp(narrow, interval.recorded, rank=interval.out_end)


def _enqueue_deadlines(intervals: Sequence[QueuedInterval]) -> dict[Op, float]:
    """Return for each enqueue the earliest end among the enqueues whose values certainly left after its own."""
    last_out_first = sorted(intervals, key=lambda interval: -interval.out_start)
    earliest_end = [*accumulate((interval.enqueue.end for interval in last_out_first), min)]
    deadlines = {}
    left_after = 0
    for interval in sorted(intervals, key=lambda interval: -interval.out_end):
        while left_after < len(intervals) and last_out_first[left_after].out_start > interval.out_end:
            left_after += 1
        deadlines[interval.recorded] = earliest_end[left_after - 1] if left_after else FOREVER
    return deadlines


def _make_dequeue_feasibility_test(
    intervals: Sequence[QueuedInterval], added: Mapping[Any, int], left: Mapping[Any, Op]
) -> Callable[[Op], bool]:
    """Return a quick test that is False for a dequeue that is impossible in any order of the operations.

    A dequeued value must have been enqueued in time, and a unique value must not have been dequeued twice. A dequeue
    cannot find the queue empty if some value was in it during the whole call.
    """
    came = {interval.recorded.value: interval.enqueue for interval in intervals}
    there = sorted((interval.enqueue.end, interval.out_start) for interval in intervals)
    until = [*accumulate((end for _, end in there), max)]

    def possible(op: Op) -> bool:
        if op.answer is NOT_TOLD:
            return True
        if op.answer is None:
            # Each value that had certainly come before this dequeue began must be able to leave before it ends.
            before = bisect_left(there, (op.start,))
            return not before or until[before - 1] <= op.end
        # A repeated or initial value has no single enqueue to compare with. The search decides.
        if added[op.answer] != 1 or op.answer not in came:
            return added[op.answer] > 0
        return left.get(op.answer) is op and came[op.answer].start <= op.end

    return possible


class Held(NamedTuple):
    """The state of a lock: its owner (None if it is free), and the greatest fencing token that has been handed out."""

    owner: Any = None
    token: float = -FOREVER


class LockModel(Model):
    """A lock. "acquire" is refused if somebody has the lock, and "release" if somebody else has it or nobody.

    The owner is the value of the operation, or the client if it has none. If "acquire" returns a number, that is a
    fencing token: it must be greater than all tokens before.
    """

    initial = Held()
    ops = ("acquire", "release")

    def __init__(self, owner: Any = None) -> None:
        super().__init__()
        self.initial = Held(owner)

    def apply(self, state: Held, op: Op) -> tuple[Held, Any] | None:
        """Apply an acquire or a release to `state`. Return the new state and True, or None if the lock refuses the
        operation."""
        owner = op.client if op.value is None else op.value
        if op.op == "acquire":
            return (Held(owner, state.token), True) if state.owner is None else None
        return (Held(None, state.token), True) if state.owner == owner else None

    def _unchecked_detail(self, op: Op) -> str:
        """Name a detail of `op` that is not checked, or return "". A string of digits may be a fencing token or only a
        name."""
        if op.op == "acquire" and isinstance(op.answer, str) and op.answer.isdecimal():
            return "fencing tokens that are text and no number"
        return super()._unchecked_detail(op)

    def _has_answer(self, op: Op) -> bool:
        return op.result in ("ok", "refused")

    def _apply_known(self, state: Held, op: Op) -> Any:
        after = self._apply_unknown(state, op)
        refused = op.result == "refused" or op.answer is False
        if refused or after is IMPOSSIBLE:
            return state if refused and after is IMPOSSIBLE else IMPOSSIBLE
        if op.op == "release" or isinstance(op.answer, bool) or not isinstance(op.answer, int | float):
            return after
        return Held(after.owner, op.answer) if op.answer > state.token else IMPOSSIBLE

    def _revealed_state(self, op: Op) -> Held | Impossible:
        if op.answer is False:
            return IMPOSSIBLE
        return Held() if op.op == "release" else Held(op.client if op.value is None else op.value)

    def _format_state(self, state: Held) -> str:
        return "free" if state.owner is None else format_value(state.owner)


MODELS: dict[str, type[Model]] = {
    "versioned": VersionedModel,
    "register": RegisterModel,
    "counter": CounterModel,
    "set": SetModel,
    "queue": QueueModel,
    "lock": LockModel,
    "append": AppendModel,
}
"""All models of this package, by the names that `shardkv check --model` knows."""


def is_built_in_model(model: Model) -> bool:
    """Return whether the model is built in. A user's subclass is not: it may change what operations take and return."""
    return type(model) in MODELS.values()
