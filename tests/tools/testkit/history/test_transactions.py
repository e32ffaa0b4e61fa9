"""Each anomaly is found by its name, histories of serial transactions pass, and what is called wrong has no order."""

from __future__ import annotations

import random
from collections.abc import Sequence
from dataclasses import replace
from itertools import permutations
from typing import Any

import pytest

from shardkv.tools.testkit.history.history import FOREVER, NOT_TOLD, Op
from shardkv.tools.testkit.history.html_report import render_history
from shardkv.tools.testkit.history.linearizability import judge
from shardkv.tools.testkit.history.transactions import FORBIDDEN_ANOMALIES, AppendModel
from tests.tools.testkit.history.call_budget import at_most_calls

pytestmark = pytest.mark.virtual

Steps = Sequence[tuple[Any, ...]]


def append(key: str, element: int) -> tuple[Any, ...]:
    return ("append", key, element)


def r(key: str, *found: int) -> tuple[Any, ...]:
    return ("r", key, found)


def txn(*steps: tuple[Any, ...], at: float = 0.0, until: float = 10.0, result: str = "ok") -> Op:
    """A transaction; all overlap unless a test says when it ran."""
    asked = tuple((*step[:2], None) if step[0] == "r" else step for step in steps)
    return Op("c", "txn", b"", asked, None, at, until, result, answer=steps if result == "ok" else NOT_TOLD)


ANOMALIES = {
    "G0": [txn(append("x", 1), append("y", 1)), txn(append("x", 2), append("y", 2)), txn(r("x", 1, 2), r("y", 2, 1))],
    "G1a": [txn(append("x", 1), result="failed"), txn(r("x", 1))],
    "G1b": [txn(append("x", 1), append("x", 2)), txn(r("x", 1))],
    "G1c": [txn(append("x", 1), r("y", 1)), txn(append("y", 1), r("x", 1))],
    "G-single": [txn(append("x", 1), append("y", 1)), txn(r("x", 1), r("y")), txn(r("y", 1))],
    "G2": [txn(r("x"), append("y", 1)), txn(r("y"), append("x", 1)), txn(r("x", 1), r("y", 1))],
    "internal": [txn(append("x", 1), r("x"))],
    "impossible read": [txn(r("x", 7))],
    "G0-realtime": [txn(append("x", 1), until=1), txn(append("x", 2), at=2, until=3), txn(r("x", 2, 1))],
    "G1c-realtime": [txn(r("x", 1), until=1), txn(append("x", 1), at=2)],
    "G-single-realtime": [txn(append("x", 1), until=1), txn(r("x"), at=2)],
}


@pytest.mark.parametrize("name", ANOMALIES)
def test_an_anomaly_has_its_name(name: str) -> None:
    found = judge(ANOMALIES[name], AppendModel())
    assert name in [key.why[0] for key in found.failed], str(found)
    allowed = [
        level for level, names in FORBIDDEN_ANOMALIES.items() if name not in (*names, "internal", "impossible read")
    ]
    for level in allowed:
        assert name not in [key.why[0] for key in judge(ANOMALIES[name], AppendModel(isolation=level)).failed]


def test_a_write_skew_is_told_in_words() -> None:
    found = judge(ANOMALIES["G2"], AppendModel())
    assert str(found).splitlines()[:3] == [
        "not strict serializable: G2",
        "  1 read list x without what 2 appended",
        "  2 read list y without what 1 appended",
    ]
    assert found.failed[0].conflict == tuple(ANOMALIES["G2"][:2])
    assert "G2: 1 read list x" in render_history(ANOMALIES["G2"], found)


LEGAL = {
    "a read of a transaction without an answer": [
        txn(append("x", 1), until=FOREVER, result="maybe"),
        txn(r("x", 1), at=5),
    ],
    "a transaction that never was": [txn(append("x", 1), until=1, result="maybe"), txn(r("x"), at=5)],
    "it takes effect late": [
        txn(append("x", 1), until=1, result="maybe"),
        txn(r("x"), at=5, until=6),
        txn(r("x", 1), at=7),
    ],
    "an aborted one that nobody saw": [txn(append("x", 1), result="failed"), txn(r("x"))],
    "its own append": [txn(r("x"), append("x", 1), r("x", 1), append("x", 2), r("x", 1, 2))],
    "a read and two appends that nobody read": [txn(r("x"), append("x", 1)), txn(r("x", 1), append("x", 2))],
}


@pytest.mark.parametrize("name", LEGAL)
def test_a_legal_history(name: str) -> None:
    found = judge(LEGAL[name], AppendModel())
    assert found.verdict == "ok", str(found)


def test_an_unknown_transaction_counts_as_a_whole_once_a_part_was_read() -> None:
    ops = [txn(append("x", 1), append("y", 1), result="maybe"), txn(r("x", 1), r("y")), txn(r("y", 1))]
    assert judge(ops, AppendModel()).failed[0].why[0] == "G-single"


@pytest.mark.parametrize("level", [*FORBIDDEN_ANOMALIES, "strict serializable"])
def test_the_steps_of_a_transaction_keep_their_order(level: str) -> None:
    both, other = txn(append("x", 1), append("x", 2)), txn(append("x", 3))
    for ops in ([txn(r("x", 1), append("x", 1))], [both, other, txn(r("x", 2, 1, 3))], [both, txn(r("x", 2))]):
        assert judge(ops, AppendModel(isolation=level)).verdict == "illegal"


@pytest.mark.parametrize("level", [*FORBIDDEN_ANOMALIES, "strict serializable"])
def test_a_second_read_may_see_more_only_below_snapshot_isolation(level: str) -> None:
    ops = [txn(append("x", 1)), txn(r("x"), r("x", 1), append("x", 2), r("x", 1, 2))]
    assert judge(ops, AppendModel(isolation=level)).verdict == ("ok" if level.startswith("read") else "illegal")


@pytest.mark.parametrize("happened", [True, False])
def test_what_the_server_says_of_an_unknown_transaction_counts(happened: bool) -> None:
    unknown = replace(txn(append("x", 1), append("y", 1), until=1, result="maybe"), happened=happened)
    assert (judge([unknown, txn(r("x", 1))], AppendModel()).verdict == "ok") == happened
    assert judge([unknown, txn(r("x"), at=5)], AppendModel()).verdict == "ok"


def test_an_initial_state_and_a_misuse() -> None:
    assert judge([txn(r("x", 5, 1)), txn(append("x", 1))], AppendModel({"x": [5]})).verdict == "ok"
    assert judge([txn(r("x"))], AppendModel({"x": [5]})).verdict == "illegal"
    with pytest.raises(ValueError, match="1 is appended to list x twice"):
        judge([txn(append("x", 1)), txn(append("x", 1))], AppendModel())
    with pytest.raises(ValueError, match="a step is"):
        judge([txn(("w", "x", 1))], AppendModel())
    with pytest.raises(ValueError, match="isolation is one of"):
        AppendModel(isolation="chaos")


# --- random histories ------------------------------------------------------------------------------------------------


def made(rng: random.Random, count: int, *, keys: int, clients: int, maybe: float = 0.01) -> list[Op]:
    """Transactions that take effect one after another, each at an instant inside it."""
    free = [0.0] * clients
    plans = []
    for _ in range(count):
        client = min(range(clients), key=lambda c: free[c])
        start, length = free[client] + rng.random() * 0.1, rng.random()
        plans.append((start + rng.random() * length, client, start, start + length))
        free[client] = start + length + 0.01
    lists: dict[int, tuple[int, ...]] = {}
    ops = []
    for number, (_, client, start, end) in enumerate(sorted(plans)):
        unknown = rng.random() < maybe
        happens = not unknown or rng.random() < 0.5
        asked, told, state = [], [], dict(lists)
        for step in range(rng.randint(1, 3)):
            key = rng.randrange(keys) + keys * (number // (20 * keys))  # lists stay short
            if rng.random() < 0.5:
                asked.append(("append", key, 4 * number + step))
                state[key] = (*state.get(key, ()), 4 * number + step)
                told.append(asked[-1])
            else:
                asked.append(("r", key, None))
                told.append(("r", key, state.get(key, ())))
        lists = state if happens else lists
        op = Op(f"c{client}", "txn", b"", tuple(asked), None, start, end, "maybe" if unknown else "ok")
        ops.append(op if unknown else Op(*(getattr(op, name) for name in op.__slots__[:-1]), answer=tuple(told)))
    return ops


def has_an_order(ops: Sequence[Op]) -> bool:
    """Whether a serial order explains all reads, in real time. All orders are tried."""
    for order in permutations(ops):
        lists: dict[Any, tuple[Any, ...]] = {}
        latest = 0.0
        for op in order:
            latest = max(latest, op.start)
            if op.end < latest:
                break
            for kind, key, value in op.answer:
                if kind == "append":
                    lists[key] = (*lists.get(key, ()), value)
                elif lists.get(key, ()) != value:
                    break
            else:
                continue
            break
        else:
            return True
    return False


def test_what_is_called_wrong_has_no_order() -> None:
    verdicts = []
    for seed in range(250):
        rng = random.Random(seed)
        ops = made(rng, 5, keys=2, clients=3, maybe=0)
        i, other = rng.randrange(5), rng.choice(ops)
        if seed % 2:
            ops[i] = Op("x", "txn", b"", ops[i].value, None, other.start, other.end, "ok", answer=ops[i].answer)
        verdicts.append(judge(ops, AppendModel()).verdict == "ok")
        assert verdicts[-1] == has_an_order(ops), "\n".join(map(str, ops))
    assert 125 < sum(verdicts) < 245


SNAPSHOTS = "snapshot isolation"


@pytest.mark.parametrize(
    ("name", "ops"),
    [
        ("G-single", [txn(r("x"), append("x", 1)), txn(r("x"), append("x", 2))]),
        ("G-single", [txn(r("x"), append("y", 1), append("z", 1)), txn(r("y"), append("x", 1), append("z", 2))]),
        ("G-nonadjacent", [txn(append("x", 1)), txn(append("y", 1)), txn(r("x", 1), r("y")), txn(r("x"), r("y", 1))]),
    ],
)
def test_snapshots_allow_no_lost_update_and_no_long_fork(name: str, ops: list[Op]) -> None:
    (found,) = judge(ops, AppendModel(isolation=SNAPSHOTS)).failed
    assert found.why[0] == name and len(found.conflict) == len(ops) == len(found.why) - 1


def has_snapshots(ops: Sequence[Op]) -> bool:
    """Whether in some order of commits each has read an earlier state, and nobody has appended to its lists since."""
    for order in permutations(ops):
        states: list[dict[Any, tuple[Any, ...]]] = [{}]
        for op in order:
            mine = {key for kind, key, _ in op.answer if kind == "append"}
            fresh = (state for state in states if all(state.get(key) == states[-1].get(key) for key in mine))
            if not any(done(op.answer, state)[0] == op.answer for state in fresh):
                break
            states.append(done(op.answer, states[-1])[1])
        else:
            return True
    return False


def done(steps: Steps, before: dict[Any, tuple[Any, ...]]) -> tuple[Steps, dict[Any, tuple[Any, ...]]]:
    """The answer to these steps, and the lists after them."""
    lists, told = dict(before), []
    for kind, key, value in steps:
        if kind == "append":
            lists[key] = (*lists.get(key, ()), value)
        told.append((kind, key, value if kind == "append" else lists.get(key, ())))
    return tuple(told), lists


def with_stale_reads(rng: random.Random, count: int) -> list[Op]:
    """Each transaction sees each list as it was at some earlier time. One more reads all of them at the end."""
    states: list[dict[Any, tuple[Any, ...]]] = [{}]
    ops = []
    for number in range(count):
        keys = [rng.choice("xyz") for _ in range(rng.randint(1, 3))]
        steps = [append(key, 4 * number + at) if rng.random() < 0.4 else r(key) for at, key in enumerate(keys)]
        ops.append(txn(*done(steps, {key: rng.choice(states).get(key, ()) for key in "xyz"})[0]))
        states.append(done(steps, states[-1])[1])
    return [*ops, txn(*done([r(key) for key in "xyz"], states[-1])[0])]


def test_the_verdict_on_snapshots_is_that_of_trying_all_orders() -> None:
    verdicts = []
    for seed in range(200):
        ops = with_stale_reads(random.Random(seed), 4)
        verdicts.append(judge(ops, AppendModel(isolation=SNAPSHOTS)).verdict == "ok")
        assert verdicts[-1] == has_snapshots(ops), "\n".join(map(str, ops))
    assert 50 < sum(verdicts) < 175


@pytest.mark.slow
def test_ten_thousand_transactions_take_few_steps() -> None:
    ops = made(random.Random(1), 10_000, keys=10, clients=20)
    with at_most_calls(5_000_000):
        assert judge(ops, AppendModel()).verdict == "ok"
        stale = Op("late", "txn", b"", (("r", 0, None),), None, 1e6, 1e6 + 1, "ok", answer=(("r", 0, ()),))
        found = judge([*ops, stale], AppendModel())
        assert found.failed[0].why[0] == "G-single-realtime" and len(found.failed[0].conflict) == 2, str(found)
