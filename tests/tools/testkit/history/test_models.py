"""The judges decide as a search through all orders does, and name the smallest part that is wrong."""

from __future__ import annotations

import random
from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest

from shardkv.tools.testkit.history.history import FOREVER, NOT_TOLD, History, Op
from shardkv.tools.testkit.history.linearizability import HistoryBroken, VersionedModel, check_history, judge
from shardkv.tools.testkit.history.models import MODELS, LockModel, QueueModel, RegisterModel, SetModel
from shardkv.tools.testkit.history.search import Model
from tests.tools.testkit.history.call_budget import at_most_calls

pytestmark = pytest.mark.virtual

# --- the objects themselves, written without a model
# ---------------------------------------------------------------------

Done = tuple[Any, str, Any]
"""The state afterwards, the result and the answer."""


def register(state: Any, op: str, value: Any, client: str) -> Done:
    if op == "cas":
        return (value[1], "ok", True) if state == value[0] else (state, "refused", NOT_TOLD)
    return (value, "ok", NOT_TOLD) if op == "write" else (state, "ok", state)


def counter(state: Any, op: str, value: Any, client: str) -> Done:
    after = (state or 0) + (value or 0)
    return after, "ok", after


def members(state: Any, op: str, value: Any, client: str) -> Done:
    there = state or frozenset()
    if op == "read":
        return there, "ok", there
    after = there | {value} if op == "add" else there - {value} if op == "remove" else there
    return after, "ok", value in there if op == "contains" else after != there


def queue(state: Any, op: str, value: Any, client: str) -> Done:
    inside = state or ()
    if op == "enqueue":
        return (*inside, value), "ok", NOT_TOLD
    return (inside[1:], "ok", inside[0]) if inside else (inside, "ok", None)


def lock(state: Any, op: str, value: Any, client: str) -> Done:
    allowed = state is None if op == "acquire" else state == client
    return (client if op == "acquire" else None, "ok", NOT_TOLD) if allowed else (state, "refused", NOT_TOLD)


Object = Callable[[Any, str, Any, str], Done]
Draw = Callable[[random.Random, int], tuple[str, Any]]
"""The next operation and its value. The number is a new one each time."""

OBJECTS: dict[str, tuple[Object, Draw]] = {
    "register": (
        register,
        lambda rng, n: rng.choice([("read", None), ("write", rng.randrange(3)), ("cas", (rng.randrange(3), n))]),
    ),
    "counter": (counter, lambda rng, n: rng.choice([("read", None), ("add", rng.randrange(1, 3))])),
    "set": (
        members,
        lambda rng, n: rng.choice(
            [("read", None), ("contains", n % 4), ("add", n), ("add", n % 4), ("remove", rng.randrange(n + 1))]
        ),
    ),
    "queue": (
        queue,
        lambda rng, n: rng.choice([("enqueue", n), ("enqueue", n % 3 if n < 12 else n), ("dequeue", None)]),
    ),
    "lock": (lock, lambda rng, n: (rng.choice(["acquire", "release"]), None)),
}


def made(rng: random.Random, kind: str, clients: int, count: int, maybe: float, first: int = 0) -> list[Op]:
    """A history that is linearizable by construction: every operation takes effect at an instant inside it. From 12 on,
    no value is enqueued twice."""
    does, draw = OBJECTS[kind]
    free = [0.0] * clients
    plans = []
    for _ in range(count):
        client = min(range(clients), key=lambda c: free[c])
        start = free[client] + rng.random() * 0.1
        length = rng.random()
        plans.append((start + rng.random() * length, f"c{client}", start, start + length))
        free[client] = start + length + rng.random() * 0.05
    state, ops = None, []
    for number, (_, client, start, end) in enumerate(sorted(plans), first):
        op, value = draw(rng, number)
        after, result, answer = does(state, op, value, client)
        unknown = rng.random() < maybe
        if not unknown or rng.random() < 0.5:
            state = after
        told = NOT_TOLD if op in ("add", "remove") and rng.random() < 0.5 else answer
        ops.append(Op(client, op, b"k", value, None, start, end, "maybe" if unknown else result))
        if not unknown:
            ops[-1] = replace(ops[-1], answer=told)
    return ops


def explained_by_brute_force(kind: str, ops: list[Op]) -> bool:
    """Every order is tried, nothing is left out."""
    does = OBJECTS[kind][0]
    seen = set()

    def go(left: frozenset[int], state: Any) -> bool:
        known = [i for i in left if ops[i].result != "maybe"]
        if not known:
            return True
        if (left, state) in seen:
            return False
        seen.add((left, state))
        until = min(ops[i].end for i in known)
        for i in left:
            op = ops[i]
            after, result, answer = does(state, op.op, op.value, op.client)
            right = result == op.result and op.answer in (NOT_TOLD, answer)
            if op.start <= until and (op.result == "maybe" or right) and go(left - {i}, after):
                return True
        return False

    return go(frozenset(range(len(ops))), None)


@pytest.mark.medium
@pytest.mark.parametrize("kind", OBJECTS)
def test_the_judges_decide_as_brute_force_does(kind: str) -> None:
    """On small histories, legal and not, with many unknown outcomes."""
    verdicts = []
    for seed in range(150):
        rng = random.Random(seed)
        ops = made(rng, kind, clients=3, count=9, maybe=0.3)
        if rng.random() < 0.6:
            i, other = rng.randrange(len(ops)), rng.choice(ops)
            ops[i] = replace(ops[i], start=other.start, end=max(other.start, other.end), client=f"{i}")
        verdicts.append(judge(ops, MODELS[kind]()).verdict == "ok")
        assert verdicts[-1] == explained_by_brute_force(kind, ops), "\n".join(str(op) for op in ops)
    assert 40 < sum(verdicts) < 148


def in_turn(*steps: tuple[str, dict[str, Any]]) -> list[Op]:
    """Make operations that do not overlap, from their names and fields."""
    return [
        replace(Op("a", op, b"k", None, None, 2 * n, 2 * n + 1, "ok"), **more) for n, (op, more) in enumerate(steps)
    ]


@pytest.mark.parametrize("taken", [{}, {"answer": 1, "result": "maybe", "happened": True, "end": FOREVER}])
def test_a_dequeue_without_an_answer_or_a_reply_takes_a_value(taken: dict[str, Any]) -> None:
    ops = in_turn(("enqueue", {"value": 1}), ("dequeue", taken), ("dequeue", {"answer": None}))
    assert judge(ops, QueueModel()).verdict == "ok"


@pytest.mark.parametrize("refusal", [{"result": "refused"}, {"answer": False}])
@pytest.mark.parametrize("expected", [0, 1])
def test_a_refused_cas_may_or_may_not_have_met_an_unknown_write(refusal: dict[str, Any], expected: int) -> None:
    ops = in_turn(("write", {"value": 1, "result": "maybe"}), ("cas", {"value": (expected, 2), **refusal}))
    assert judge(ops, RegisterModel(0)).verdict == "ok"


def test_a_dequeue_without_an_answer_is_not_blamed_for_another_mistake() -> None:
    ops = in_turn(
        ("dequeue", {"answer": 9}),
        ("enqueue", {"value": 1}),
        ("enqueue", {"value": 2}),
        ("dequeue", {}),
        ("dequeue", {"answer": 2}),
    )
    assert judge(ops, QueueModel()).failed[0].conflict == (ops[0],)


@pytest.mark.parametrize(
    ("kind", "write", "read", "answer"),
    [("queue", "enqueue", "dequeue", 1), ("register", "write", "read", 1), ("set", "add", "read", (1,))],
)
def test_an_answer_that_was_found_out_later_is_checked_and_counted(
    kind: str, write: str, read: str, answer: Any
) -> None:
    late = {"answer": answer, "result": "maybe", "happened": True}
    for value, verdict in [(1, "ok"), (2, "illegal")]:
        ops = in_turn((write, {"value": value, "result": "maybe"}), (read, late))
        assert judge(ops, MODELS[kind]()).verdict == verdict
        assert MODELS[kind]()._has_answer(ops[1])


@pytest.mark.medium
def test_queues_with_gaps_in_the_record_are_decided_as_by_brute_force() -> None:
    """Answers are left out, outcomes are found out later, and null is a value."""
    verdicts = []
    for seed in range(600):
        rng = random.Random(seed)
        ops = made(rng, "queue", clients=2, count=9, maybe=0.25, first=rng.choice([0, 12]))
        for i, op in enumerate(ops):
            if op.op == "dequeue" and op.result == "ok" and rng.random() < 0.4:
                op = replace(op, answer=rng.choice([NOT_TOLD, NOT_TOLD, rng.choice(ops).value]))
            elif op.op == "enqueue" and rng.random() < 0.05:
                op = replace(op, value=None)
            ops[i] = replace(op, end=FOREVER) if op.result == "ok" and rng.random() < 0.15 else op
        told = [replace(op, result="maybe", happened=True) if op.end == FOREVER else op for op in ops]
        verdicts.append(judge(told, QueueModel()).verdict == "ok")
        assert verdicts[-1] == explained_by_brute_force("queue", ops), seed
    assert 100 < sum(verdicts) < 550


@pytest.mark.medium
@pytest.mark.parametrize("kind", OBJECTS)
def test_one_hot_key_is_decided(kind: str) -> None:
    """Twelve clients at once: without the rules of a model this would take for ever."""
    found = judge(made(random.Random(2), kind, clients=12, count=600, maybe=0.01, first=12), MODELS[kind]())
    assert found.verdict == "ok", str(found)


def busy(rng: random.Random, kind: str, keys: int, clients: int, count: int) -> list[Op]:
    """Clients that use one key after another, with 1 % unknown outcomes."""
    parts = [made(rng, kind, max(1, clients * 4 // keys), count // keys, 0.01, 12) for _ in range(keys)]
    return [replace(op, key=b"k%d" % key) for key, ops in enumerate(parts) for op in ops]


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["register", "queue"])
def test_ten_thousand_operations_take_few_steps(kind: str) -> None:
    ops = busy(random.Random(1), kind, 10, 20, 10_000)
    with at_most_calls(2_000_000):
        assert judge(ops, MODELS[kind]()).verdict == "ok"


# --- what is wrong
# -----------------------------------------------------------------------------------------------------


def test_a_lost_update_in_a_long_history_is_shown_alone() -> None:
    ops = made(random.Random(4), "counter", clients=4, count=400, maybe=0.01)
    last = max(op.end for op in ops)
    total = next(
        op.answer for op in sorted(ops, key=lambda op: op.start, reverse=True) if op.op == "read" and op.result == "ok"
    )
    lost = [
        Op("a", "read", b"k", None, None, last + 1, last + 2, "ok", answer=total + 100),
        Op("a", "add", b"k", 5, None, last + 3, last + 4, "ok"),
        Op("b", "read", b"k", None, None, last + 5, last + 6, "ok", answer=total + 101),
    ]
    ops += [Op("b", "add", b"k", 1, None, last, FOREVER, "maybe") for _ in range(200)]
    (key,) = judge([*ops, *lost], MODELS["counter"]()).failed
    assert key.conflict == tuple(lost)


def with_a_wrong_answer(rng: random.Random, kind: str) -> list[Op]:
    """A long history in which somebody was told something else."""
    ops = made(rng, kind, clients=4, count=800, maybe=0.01, first=12)
    at = rng.choice(
        [i for i, op in enumerate(ops) if i > 300 and (op.answer is not NOT_TOLD or op.result == "refused")]
    )
    op = ops[at]
    if op.result == "refused":
        op = replace(op, result="ok")
    elif isinstance(op.answer, bool):
        op = replace(op, answer=not op.answer)
    elif kind == "set":
        op = replace(op, answer=frozenset([*op.answer][1:]))
    else:
        op = replace(op, answer=(op.answer or 0) + rng.choice([-7, 40]))
    return [*ops[:at], op, *ops[at + 1 :]]


@pytest.mark.medium
@pytest.mark.mostly_slow
@pytest.mark.parametrize("kind", OBJECTS)
def test_one_wrong_answer_in_a_long_history_is_found_and_shown_alone(kind: str) -> None:
    found: list[int] = []
    seeds = iter(range(20))
    while len(found) < 3:  # by chance a wrong answer may be possible
        verdict = judge(with_a_wrong_answer(random.Random(next(seeds)), kind), MODELS[kind]())
        assert verdict.verdict != "unknown"
        found += [len(key.conflict) for key in verdict.failed]
    assert min(found) > 0 and sorted(found)[1] <= 4, found


def test_a_lock_that_two_have() -> None:
    def lock(client: str, op: str, start: float, result: str = "ok", answer: Any = NOT_TOLD) -> Op:
        return Op(client, op, b"k", None, None, start, start + 1, result, answer=answer)

    both = [lock("a", "acquire", 0), lock("b", "acquire", 2)]
    assert judge(both, LockModel()).failed[0].conflict == tuple(both)
    freed = [lock("a", "acquire", 0, answer=7), lock("a", "release", 2), lock("b", "acquire", 4, answer=8)]
    assert judge(freed, LockModel()).verdict == "ok"
    assert judge([*freed[:2], lock("b", "acquire", 4, answer=6)], LockModel()).verdict == "illegal", "an old token"
    expired = [lock("a", "acquire", 0), Op("a", "release", b"k", None, None, 1.5, FOREVER), lock("b", "acquire", 2)]
    assert judge(expired, LockModel()).verdict == "ok"
    assert judge([lock("b", "acquire", 0, "refused")], LockModel("a")).verdict == "ok"
    assert judge([lock("b", "acquire", 0, answer=False)], LockModel()).verdict == "illegal"


def test_an_initial_state() -> None:
    def one(op: str, answer: Any, result: str = "ok") -> list[Op]:
        return [Op("c", op, b"k", None, None, 0, 1, result, answer=answer)]

    assert judge(one("read", 3), RegisterModel(3)).verdict == "ok"
    assert judge(one("read", None), RegisterModel(3)).verdict == "illegal"
    assert judge(one("read", (1, 2)), SetModel([2, 1])).verdict == "ok"
    assert judge(one("dequeue", 1), QueueModel([1, 2])).verdict == "ok"
    get = [Op("c", "get", b"k", b"v", None, 0, 1, "ok", 4)]
    assert judge(get, VersionedModel({"k": ("v", 4)})).verdict == "ok"
    assert judge(get, VersionedModel({"k": ("v", 5)})).verdict == "illegal"


# --- a model of one's own
# ----------------------------------------------------------------------------------------------


class HighScore(Model):
    """The best score so far."""

    initial = 0

    def apply(self, state: int, op: Op) -> tuple[int, int]:
        best = max(state, op.value or 0)
        return best, best


def test_a_model_of_ones_own() -> None:
    history = History()

    def submit(client: str, score: int | None, told: int, now: float) -> None:
        history.end(history.begin(client, "submit", "game", now, value=score), now + 0.5, answer=told)

    submit("ann", 10, 10, 0)
    submit("bob", 7, 10, 1)
    history.begin("cyd", "submit", "game", 2, value=30)  # its answer never comes
    submit("ann", None, 10, 3)
    submit("ann", None, 30, 4)
    check_history(history, HighScore())
    submit("bob", None, 10, 5)
    with pytest.raises(HistoryBroken, match="cannot follow: bob: submit game -> 10"):
        check_history(history, HighScore())
