"""The linearizability search: it looks for an order of all operations that explains every answer.

It is the algorithm of Wing and Gong in the form of Lowe (2017), for any `Model`. It looks at one key after another. It
remembers each combination of finished operations and state that it has seen, and never tries one twice.

Operations with an unknown outcome make this slow: each may or may not have happened. These rules keep it fast, and do
not change the result:

* If an operation that never changes the state is possible at the current position, it is applied at once.
* Of several known operations that have the same effect and whose answers say nothing, the one that ended first comes
  first. Unknown ones that have the same effect are tried in the order of their start.
* Unknown operations are tried last. If there is no solution after some of them, there is none after more of them.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence
from copy import copy
from dataclasses import dataclass, field, replace
from enum import Enum
from operator import le
from typing import Any, Final, NamedTuple

from shardkv.tools.testkit.history.history import FOREVER, NOT_TOLD, Op, format_value, to_hashable

MAX_SEARCH_STEPS_PER_KEY = 3_000_000
"""How many steps the search may take for one key. After that, the verdict is "unknown"."""


class Impossible(Enum):
    """The type of `IMPOSSIBLE`."""

    IMPOSSIBLE = "impossible"


IMPOSSIBLE: Final = Impossible.IMPOSSIBLE
"""The value returned in place of a new state if an operation cannot have given its recorded answer in the old state."""


# --- the verdict -----------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class KeyVerdict:
    """The result for one key: "ok", "illegal" or "unknown". `ops` is how many operations did happen.

    `order` is the longest explanation that was found; if the verdict is "ok", it has all operations that did happen.
    `stuck` are the operations of which none could come next. `conflict` is the smallest part of the history that is
    wrong: these answers contradict each other, whatever the other operations did. It is empty if that would take too
    long to find, and may be empty for all but the first few illegal keys. `why` says in words what is wrong with them,
    if the model can.
    """

    model: Model = field(repr=False)
    key: bytes
    verdict: str
    ops: int
    steps: int = 0
    order: tuple[Op, ...] = ()
    stuck: tuple[Op, ...] = ()
    conflict: tuple[Op, ...] = ()
    why: tuple[str, ...] = ()

    def states(self) -> Iterator[Any]:
        """Yield the state after each operation of `order`."""
        state = self.model._initial_state(self.key)
        for op in self.order:
            after = (self.model._apply_unknown if op.result == "maybe" else self.model._apply_known)(state, op)
            state = state if after is IMPOSSIBLE else after
            yield state


@dataclass(frozen=True, slots=True)
class Verdict:
    """The result for a history: "ok", "illegal" or "unknown"."""

    keys: list[KeyVerdict] = field(default_factory=list)

    @property
    def rule(self) -> str:
        """The name of the property that was checked, such as "linearizable"."""
        return self.keys[0].model._rule if self.keys else Model._rule

    @property
    def verdict(self) -> str:
        """The worst verdict of all keys."""
        found = {key.verdict for key in self.keys}
        return next((word for word in ("illegal", "unknown") if word in found), "ok")

    @property
    def failed(self) -> list[KeyVerdict]:
        """The keys whose verdict is not "ok"."""
        return [key for key in self.keys if key.verdict != "ok"]

    def __str__(self) -> str:
        if self.verdict == "ok":
            return f"{self.rule}: {sum(k.ops for k in self.keys)} operations on {len(self.keys)} keys"
        worst = self.failed[0]
        return "\n".join([format_headline(worst), *(f"  {line}" for line in format_reasons(worst))])


def format_headline(key: KeyVerdict) -> str:
    """Return a one-line summary of why the check of `key` has failed."""
    if key.why:
        return f"not {key.model._rule}: {key.why[0]}"
    name = f"key {format_value(key.key)}: " if key.key else ""
    return f"{name}{key.verdict}, {len(key.order)} of {key.ops} operations explained"


def format_reasons(key: KeyVerdict) -> Iterator[str]:
    """Yield the lines that explain the failed verdict `key` in detail, below its `format_headline`."""
    yield from key.why[1:]
    if not key.why:
        yield from (f"last explained: {op}" for op in key.order[-3:])
        yield from (f"cannot follow: {op}" for op in key.stuck[:5])
    if key.conflict:
        yield "the smallest part that is wrong:"
        yield from (f"  {place}. {op}" for place, op in enumerate(key.conflict[:MAX_CONFLICT_OPS_SHOWN], 1))
        if len(key.conflict) > MAX_CONFLICT_OPS_SHOWN:
            yield f"  and {len(key.conflict) - MAX_CONFLICT_OPS_SHOWN} more"


MAX_CONFLICT_OPS_SHOWN = 20
"""How many operations of a conflict are printed."""
MAX_KEYS_TO_MINIMIZE = 3
"""The maximum number of keys with a violation for which a minimal conflict is searched."""


# --- models ----------------------------------------------------------------------------------------------------------


class Model:
    """What an object does if operations come one after another. The checker compares it with the answers that clients
    recorded.

    For an object of your own, write a subclass with `initial` and `apply`. States must be hashable, so use tuples and
    frozensets. Each key of a history is an object of its own, and starts with `initial`.
    """

    initial: Any = None
    """The state at the beginning. `Model(...)` replaces it."""
    ops: tuple[str, ...] = ()
    """The names of the operations. If it is empty, every name is allowed."""
    reads: tuple[str, ...] = ()
    """The operations that never change the state. The search is faster if it knows them."""
    any_client = False
    """Whether it makes no difference which client does an operation. The search is faster then."""
    _rule = "linearizable"
    _without_value: tuple[str, ...] = ()
    """The names of the operations that take no argument and are called for their result, such as a read or a
    dequeue."""

    def __init__(self, initial: Any = NOT_TOLD) -> None:
        if initial is not NOT_TOLD:
            self.initial = to_hashable(initial)

    def apply(self, state: Any, op: Op) -> tuple[Any, Any] | None:
        """Do an operation: return the new state and the answer. Return None if the object refuses the operation in this
        state; clients then record the result "refused", or the answer False. `op` has the fields `op` (the name),
        `value` and `client`."""
        raise NotImplementedError

    def _judge(self, history: Iterable[Op], *, steps_max: int = MAX_SEARCH_STEPS_PER_KEY) -> Verdict:
        """Check a history, key by key. The search for an order takes at most `steps_max` steps for each."""
        by_key: dict[bytes, list[Op]] = defaultdict(list)
        for op in history:
            by_key[op.key].append(op)
        found: list[KeyVerdict] = []
        failed = 0
        for key, ops in sorted(by_key.items()):
            verdict = self._new_search(key, ops, steps_max).run()
            if verdict.verdict == "illegal" and failed < MAX_KEYS_TO_MINIMIZE:
                failed += 1
                verdict = replace(verdict, conflict=ConflictMinimizer(self, key, ops).smallest(verdict.stuck))
            found.append(verdict)
        return Verdict(found)

    def _has_answer(self, op: Op) -> bool:
        """Return whether the recorded outcome of `op` contains any information that the check could find wrong."""
        if op.result in ("maybe", "failed"):
            return bool(op.happened) and op.answer not in (NOT_TOLD, None)
        return op.result != "ok" or op.answer is not NOT_TOLD or (op.op == "get" and isinstance(op.value, bytes))

    def _normalize_file_op(self, op: Op) -> Op:
        """Normalize an operation from a file. Raises `ValueError` if its answer is of a kind that cannot be checked."""
        return op

    def _unchecked_detail(self, op: Op) -> str:
        """Name the kind of detail in `op` that is not checked, or return ""."""
        is_told = op.answer not in (NOT_TOLD, None, False) or (op.op == "get" and op.value)
        if is_told and op.result in ("maybe", "failed") and not op.happened:
            return "the answers of operations whose result is maybe or failed"
        return ""

    # What the search needs. The models of this package make it faster by overriding these.

    def _initial_state(self, key: bytes) -> Any:
        """Return the initial state of a key."""
        return self.initial

    def _apply_known(self, state: Any, op: Op) -> Any:
        """Return the state after a known operation, or `IMPOSSIBLE` if its answer does not fit `state`."""
        applied = self.apply(state, op)
        # The object refuses it in this state. Clients record that as a result, or as the answer False.
        if applied is None:
            was_refused = op.result != "ok" or op.answer is False
            return state if was_refused else IMPOSSIBLE
        after, answer = applied
        recorded = op.answer
        # A user's model may have a "get", which is recorded as for keys and values: as "no key", or in `value`.
        # That holds what was read only if the get succeeded and has no `answer`. `History.end` takes it as bytes.
        if op.result == "no key":
            recorded = None
        elif recorded is NOT_TOLD and op.op == "get" and isinstance(op.value, bytes) and op.result == "ok":
            return after if self._read_matches(state, op, answer) else IMPOSSIBLE
        # Recorded answers are frozen, but a model may return a list or a dict.
        answer_fits = recorded is NOT_TOLD or answer == recorded or to_hashable(answer) == recorded
        # Any other result claims a refusal, but the object accepts the operation.
        return after if answer_fits and op.result in ("ok", "no key") else IMPOSSIBLE

    def _read_matches(self, state: Any, op: Op, answer: Any) -> bool:
        """Return whether the value that the get `op` has read, which is in `op.value`, matches the model's `answer`.

        A model may instead do that comparison itself in `apply`. It then returns None or True as the answer, and
        refuses a wrong value.
        """
        if answer is None or answer is True:
            # Try a wrong value. If the model accepts that too, it compares nothing, and `answer` is its real answer.
            return self.apply(state, replace(op, value=op.value + b"?")) is None
        # The model may keep a text or a number, which the client has read as bytes.
        return bool(op.value == (answer if isinstance(answer, bytes) else str(answer).encode()))

    def _apply_unknown(self, state: Any, op: Op) -> Any:
        """Return the state after an unknown operation that takes effect, or `IMPOSSIBLE` if the object refuses it."""
        done = self.apply(state, op)
        return IMPOSSIBLE if done is None else done[0]

    def _equivalence_key(self, op: Op) -> Hashable:
        """Return a key that is equal for operations that have the same effect in every state."""
        return (op.op, op.value) if self.any_client else (op.op, op.value, op.client)

    def _commutes(self, ops: Sequence[Op]) -> bool:
        """Return whether these operations lead to the same state in every order."""
        return False

    def _revealed_state(self, op: Op) -> Any:
        """Return the state just after `op` if `op` and its answer determine it completely, or else `IMPOSSIBLE`."""
        return IMPOSSIBLE

    def _partition_value(self, op: Op) -> Any:
        """Return the value that `op` concerns, for objects whose values do not influence each other, such as a queue.

        A valid history of such an object stays valid if all operations on one value are removed, which helps to
        minimize a conflict. `NOT_TOLD` marks an operation that must be kept. `IMPOSSIBLE` marks one that may concern
        any value, so that no value can be removed.
        """
        return NOT_TOLD

    def _with_initial_state(self, key: bytes, state: Any) -> Model:
        """Return a copy of the model that begins in `state`."""
        other = copy(self)
        other.initial = state
        return other

    def _classify_ops(self, ops: Sequence[Op]) -> ClassifiedOps:
        """Divide the operations into those that did happen, and those that may have happened."""
        known: list[CertainlyHappenedOp] = []
        unknown: dict[Hashable, list[Op]] = defaultdict(list)
        for op in ops:
            if op.result == "failed" or op.happened is False:
                continue
            if op.result != "maybe":
                known.append(CertainlyHappenedOp(op, op))
            elif op.happened:
                known.append(CertainlyHappenedOp(replace(op, result="ok", end=FOREVER), op))
            elif op.op not in self.reads:
                unknown[self._equivalence_key(op)].append(op)
        return ClassifiedOps.sorted_by_start(known, unknown.values())

    def _new_search(self, key: bytes, ops: Sequence[Op], steps_max: int) -> Search:
        """Create the search for an order of the operations of one key."""
        return Search(self, key, ops, steps_max)

    def _format_state(self, state: Any) -> str:
        """Return `state` as text for the HTML report."""
        return format_value(state)


class CertainlyHappenedOp(NamedTuple):
    """An operation that certainly happened.

    `op` is the form that the search uses, whose time span may have been narrowed. If it ends before it begins, the
    history is impossible. `recorded` is the operation as it was recorded. If several may come next, the search tries
    the lowest `rank` first.
    """

    op: Op
    recorded: Op
    rank: float = 0.0


class ClassifiedOps(NamedTuple):
    """The operations on one key, sorted by start time: those that certainly happened, and those that may have happened.

    The latter are grouped into classes of operations with the same effect.
    """

    known: list[CertainlyHappenedOp]
    unknown: list[list[Op]]

    @classmethod
    def sorted_by_start(cls, known: Iterable[CertainlyHappenedOp], unknown: Iterable[Iterable[Op]]) -> ClassifiedOps:
        """Sort the operations and the classes by their start."""
        classes = [sorted(ops, key=lambda op: op.start) for ops in unknown]
        return cls(
            sorted(known, key=lambda one: (one.op.start, one.op.end)),
            sorted(classes, key=lambda ops: (ops[0].start, str(ops[0]))),
        )


# --- the search ------------------------------------------------------------------------------------------------------


SearchNode = tuple[int, int, tuple[int, ...], Any]
"""A position in the search: (all operations before this number are done, a bit mask of those after it that are done,
how many operations of each class have happened, the state)."""


@dataclass(slots=True)
class SearchFrame:
    """One entry of the search's stack: a position (`node`) and the operations still to try from there, the most
    promising last.

    `until` is the time by which one of the next known operations must have happened. `blocked` says that one of those
    is impossible in this state. `complete` says that the unknown operations have been added to `options`, or need not
    be.
    """

    node: SearchNode
    options: list[tuple[Op, SearchNode]]
    until: float
    blocked: bool
    complete: bool


class Search:
    """A depth-first search for a valid order of the operations on one key. It uses an explicit stack instead of
    recursion."""

    def __init__(self, model: Model, key: bytes, ops: Sequence[Op], steps_max: int) -> None:
        self.model = model
        self.key = key
        self.known, self.classes = model._classify_ops(ops)
        self.starts = [one.op.start for one in self.known]
        self.ends = [one.op.end for one in self.known]
        self.silent = [one.op.op in model.reads or one.op.result != "ok" for one in self.known]
        """For each known operation, whether it cannot change the object, because it is a read or was refused.

        It may still reveal something about the state that was not known.
        """
        self.left = steps_max
        self.steps_max = steps_max
        self.seen: dict[tuple[int, int, Any], list[tuple[int, ...]]] = {}
        self.commutes = model._commutes(ops)
        self.ranked = any(one.rank for one in self.known)

    def run(self) -> KeyVerdict:
        """Search until a valid order is found, all orders have failed, or the steps are used up. Return the key's
        verdict."""
        total = len(self.known)
        # See `CertainlyHappenedOp`.
        impossible = [known.recorded for known in self.known if known.op.start > known.op.end]
        if impossible:
            return KeyVerdict(self.model, self.key, "illegal", total, stuck=tuple(impossible))
        path: list[Op] = []
        frame = self.frame_for((0, 0, (0,) * len(self.classes), self.model._initial_state(self.key)))
        # If the search fails, the verdict shows the dead end that explains the most known operations.
        best_done = -1
        best_path: list[Op] = []
        best_node = frame.node
        stack = [frame]
        while stack:
            frame = stack[-1]
            low, bits = frame.node[:2]
            # All known operations are explained. The remaining unknown ones need not have happened.
            if low == total:
                return self._verdict("ok", path, frame.node)
            if not frame.options and not frame.complete:
                # Unknown operations are tried only after all known ones have failed here.
                frame.options = self.next_unknown_ops(frame)
                frame.complete = True
            out_of_steps = self.left <= 0
            if not frame.options or out_of_steps:
                done = low + bits.bit_count()
                if done > best_done:
                    best_done = done
                    best_path = list(path)
                    best_node = frame.node
                if out_of_steps:
                    return self._verdict("unknown", best_path, best_node)
                stack.pop()
                if path:  # no operation leads to the first place
                    path.pop()
                continue
            op, after = frame.options.pop()
            self.left -= 1
            if self._is_new(after):
                path.append(op)
                stack.append(self.frame_for(after))
        return self._verdict("illegal", best_path, best_node)

    def step(self, state: Any, op: Op) -> Any:
        """Return the state after the known operation `op`, or `IMPOSSIBLE` if its answer does not fit `state`."""
        return self.model._apply_known(state, op)

    def relevant_counts(self, counts: tuple[int, ...]) -> tuple[int, ...]:
        """Return those `counts` of applied unknown operations that matter for the rest of the search. Here that is all
        of them."""
        return counts

    def frame_for(self, node: SearchNode) -> SearchFrame:
        """Return the frame for `node`, with the known operations that may come next."""
        low, bits, counts, state = node
        indexes, until = self.next_known_ops(low, bits)
        if self.ranked and len(indexes) > 1:
            indexes.sort(key=lambda index: self.known[index].rank)
        options: list[tuple[Op, SearchNode]] = []
        blocked = False
        for index in reversed(indexes):
            op, recorded, _ = self.known[index]
            after = self.step(state, op)
            if after is IMPOSSIBLE:
                blocked = True
            # The first of the rules above. A read that reveals something, such as a version, does change the state.
            elif self.silent[index] and (after is state or after == state):
                return SearchFrame(
                    node, [(recorded, (*_done_set_with(low, bits, index), counts, state))], until, False, True
                )
            else:
                options.append((recorded, (*_done_set_with(low, bits, index), counts, after)))
        return SearchFrame(node, options, until, blocked, not self.classes)

    def next_unknown_ops(self, frame: SearchFrame) -> list[tuple[Op, SearchNode]]:
        """Return the unknown operations that may come next, each with the node to which it leads."""
        if self.commutes and not frame.blocked:
            return []  # they can as well come later
        low, bits, counts, state = frame.node
        options: list[tuple[Op, SearchNode]] = []
        for number, ops in enumerate(self.classes):
            count = counts[number]
            if count == len(ops) or ops[count].start > frame.until:
                continue
            after = self.model._apply_unknown(state, ops[count])
            if after is not IMPOSSIBLE and after != state:
                options.append((ops[count], (low, bits, with_class_count_incremented(counts, number), after)))
        return options

    def next_known_ops(self, low: int, bits: int) -> tuple[list[int], float]:
        """Return the indexes of the known operations that may come next, and the time by which one must have
        happened."""
        found: list[int] = []
        until = FOREVER
        starts, ends = self.starts, self.ends
        for index in range(low, len(starts)):
            if bits >> (index - low) & 1:
                continue
            if starts[index] > until:
                break
            found.append(index)
            until = min(until, ends[index])
        found = [index for index in found if starts[index] <= until]
        return self._drop_equivalent_ops(found) if len(found) > 1 else found, until

    def _drop_equivalent_ops(self, found: list[int]) -> list[int]:
        """Filter the indexes `found`: of operations with the same effect and no informative answer, keep the one that
        ended first."""
        first: dict[Hashable, int] = {}
        for index in found:
            op = self.known[index].op
            blind = op.answer is NOT_TOLD and op.now is None and op.result == "ok"
            same = self.model._equivalence_key(op) if blind else index
            if same not in first or self.ends[index] < self.ends[first[same]]:
                first[same] = index
        return found if len(first) == len(found) else sorted(first.values())

    def _is_new(self, node: SearchNode) -> bool:
        """Remember `node` and return True, unless its position was reached with the same or fewer unknown
        operations."""
        low, bits, counts, state = node
        used = self.relevant_counts(counts)
        known = self.seen.setdefault((low, bits, state), [])
        if any(all(map(le, before, used, strict=False)) for before in known):
            return False
        # An earlier visit that used more unknown operations rules out nothing that this one does not.
        known[:] = [before for before in known if not all(map(le, used, before, strict=False))]
        known.append(used)
        return True

    def _verdict(self, word: str, path: list[Op], node: SearchNode) -> KeyVerdict:
        stuck = [self.known[index].recorded for index in self.next_known_ops(*node[:2])[0]]
        steps = self.steps_max - self.left
        return KeyVerdict(self.model, self.key, word, len(self.known), steps, tuple(path), tuple(stuck))


def with_class_count_incremented(counts: tuple[int, ...], number: int) -> tuple[int, ...]:
    """Return `counts` with one more operation of class `number`."""
    return (*counts[:number], counts[number] + 1, *counts[number + 1 :])


def _done_set_with(low: int, bits: int, index: int) -> tuple[int, int]:
    bits |= 1 << (index - low)
    while bits & 1:
        bits >>= 1
        low += 1
    return low, bits


# --- the smallest part that is wrong ---------------------------------------------------------------------------------

MAX_STEPS_PER_MINIMIZE_TRY = 20_000
MAX_MINIMIZE_STEPS_PER_KEY = 200_000
"""The maximum number of search steps for minimizing the conflict of one key (about a second). One try gets
`MAX_STEPS_PER_MINIMIZE_TRY`."""


class ConflictMinimizer:
    """A search for a small set of operations on one key whose answers contradict each other.

    It picks a late operation whose answer shows the whole state (the *anchor*), and drops everything that had ended
    before it. Then it discards answers one by one, treating each such operation as if it may have happened at any time
    after its start, or never. If the history is still impossible, that answer is not part of the conflict.
    """

    def __init__(self, model: Model, key: bytes, ops: Sequence[Op]) -> None:
        self.model = model
        self.key = key
        self.ops = sorted(ops, key=lambda op: op.start)
        self.left = MAX_MINIMIZE_STEPS_PER_KEY

    def smallest(self, stuck: Sequence[Op]) -> tuple[Op, ...]:
        """Return the conflict, ordered by start, or () if that takes too long. `stuck` is where the search ended."""
        # Leaving out whole values works only for some models, such as a queue, whose answers give no anchors.
        if conflict := self._minimize_values():
            return conflict
        # One of the stuck operations had to happen by then, so nothing that began later can help. The default is
        # defensive: a failed search has stuck operations.
        until = min((op.end for op in stuck), default=FOREVER)
        ops = [op for op in self.ops if op.start <= until]
        anchors = self._state_revealing_ops(ops, until)
        place = 0
        while place < len(anchors):
            anchor, state = anchors[place]
            if conflict := self._conflict_after(anchor, state, ops):
                return conflict
            place = 2 * place + 1  # each try costs a search, so go back twice as far
        # The conflict may need the whole history, from the initial state. `_minimize_answers` needs one that is shown
        # to be wrong, which may take more steps than a try gets.
        return self._minimize_answers(self.model, [], ops) if self._is_unexplainable(self.model, [], ops) else ()

    def _state_revealing_ops(self, ops: list[Op], until: float) -> list[tuple[Op, Any]]:
        """Return the operations before `until` whose answers show the whole state, with that state, the latest
        first."""
        # A refusal or an unknown outcome shows no state. An anchor is taken as right, so it must not be stuck itself.
        shown = [(op, self.model._revealed_state(op)) for op in reversed(ops) if op.result == "ok" and op.end < until]
        return [(op, state) for op, state in shown if state is not IMPOSSIBLE]

    def _conflict_after(self, anchor: Op, state: Any, ops: list[Op]) -> tuple[Op, ...]:
        """Return a conflict that begins with `anchor`, which left `state`. It is empty if none is found."""
        model = self.model._with_initial_state(self.key, state)
        not_before = [op for op in ops if op.end >= anchor.start and op is not anchor]
        # What overlaps the anchor may have come before it, so its answer need not fit any later state.
        overlapping = [op for op in not_before if op.start <= anchor.end]
        weak = [weaker for op in overlapping if (weaker := self._without_answer(op)) is not None]
        facts = [op for op in not_before if op.start > anchor.end]
        if not self._is_unexplainable(model, weak, facts):
            return ()
        return (anchor, *self._minimize_answers(model, weak, facts))

    def _minimize_values(self) -> tuple[Op, ...]:
        """Return a conflict with as few values as possible, if values do not influence each other. Otherwise return
        ()."""
        parts = {op: self.model._partition_value(op) for op in self.ops}
        values = [part for part in dict.fromkeys(parts.values()) if part is not NOT_TOLD]

        def only(kept: list[Any]) -> list[Op]:
            there = {NOT_TOLD, *kept}
            return [op for op in self.ops if parts[op] in there]

        # See `Model._partition_value`. The history is known to be wrong, but `minimal_failing_sublist` is of use only
        # if a try has the steps to show it.
        if not values or IMPOSSIBLE in values or not self._is_unexplainable(self.model, [], self.ops):
            return ()
        kept = minimal_failing_sublist(values, lambda kept: self._is_unexplainable(self.model, [], only(kept)))
        # An unknown operation has no answer that could contradict another.
        return tuple(op for op in only(kept) if op.result != "maybe" or op.happened)

    def _minimize_answers(self, model: Model, before: list[Op], ops: list[Op]) -> tuple[Op, ...]:
        """Return a minimal subset of `ops` whose answers are still contradictory when the answers of the others are
        discarded.

        `before` are additional operations with an unknown outcome.
        """
        # What the servers' logs tell of an unknown outcome (`happened`) is a fact too.
        facts = [op for op in ops if op.result != "maybe" or op.happened is not None]
        weak = before + [op for op in ops if op.result == "maybe" and op.happened is None]
        weaker = {id(op): self._without_answer(op) for op in facts}  # by identity, because two operations may be equal

        def is_wrong(kept: list[Op]) -> bool:
            kept_ids = set(map(id, kept))
            # The other writes stay as unknown ones. Without them, a read of their values would look wrong.
            taken_back = [op for op_id, op in weaker.items() if op_id not in kept_ids and op is not None]
            return self._is_unexplainable(model, weak + taken_back, kept)

        return tuple(minimal_failing_sublist(facts, is_wrong))

    def _without_answer(self, op: Op) -> Op | None:
        """Return `op` with its answer discarded and its outcome unknown, or None if it cannot have had an effect."""
        # The other results are refusals. "failed" is an answer like "ok": without it, the operation may have happened.
        if op.op in self.model.reads or op.result not in ("ok", "maybe", "failed"):
            return None
        return replace(op, version=None, end=FOREVER, result="maybe", answer=NOT_TOLD, now=None, happened=None)

    def _is_unexplainable(self, model: Model, weak: list[Op], facts: list[Op]) -> bool:
        """Return whether no order explains the operations `facts`, whatever the unknown operations `weak` did.

        Return False if the search runs out of steps.
        """
        if self.left <= 0:
            return False
        found = model._new_search(self.key, weak + facts, min(self.left, MAX_STEPS_PER_MINIMIZE_TRY)).run()
        # A try that fails before its first step must use up the budget too.
        self.left -= found.steps + 1
        return found.verdict == "illegal"


def minimal_failing_sublist[T](items: list[T], is_wrong: Callable[[list[T]], bool]) -> list[T]:
    """Return a minimal sublist of `items` for which `is_wrong` is still true. Large chunks are removed first, then
    single items."""
    part = (len(items) + 1) // 2
    while part:
        before, begin = len(items), 0
        while begin < len(items):
            fewer = items[:begin] + items[begin + part :]
            if is_wrong(fewer):
                items = fewer
            else:
                begin += part
        # Single items are tried again until a whole pass removes none.
        part = part // 2 if part > 1 else int(len(items) < before)
    return items
