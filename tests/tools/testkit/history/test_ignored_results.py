"""`check_history` does not pass a history of which it would ignore a recorded result."""

import pytest

from shardkv.testing import CounterModel, History, HistoryBroken, LockModel, Model, RegisterModel, check_history

pytestmark = pytest.mark.virtual


NO_KEY = ("get", None, {"result": "no key"})


def recorded(*steps):
    """Each step is a name, an argument, and the arguments of `end`."""
    history = History()
    for at, (name, value, outcome) in enumerate(steps):
        history.end(history.begin("ann", name, "key", 2 * at, value=value), 2 * at + 1, **outcome)
    return history.ops


class Anything(Model):
    def apply(self, state, op):
        return state, None


@pytest.mark.parametrize(
    ("model", "steps", "why"),
    [
        (None, [("add", 1, {"answer": 1}), ("add", 1, {"answer": 1})], "the answer of 'add' would be ignored"),
        (
            None,
            [("put", b"a", {}), ("get", None, {"value": b"a", "answer": b"b"})],
            "the answer of 'get' would be ignored",
        ),
        (None, [("set", b"new", {"answer": False})], "the answer of 'set' would be ignored"),
        (None, [("Put", b"new", {}), ("Get", None, {"value": b"old"})], "'Get' counts as a put, but has no value"),
        (None, [("remove", None, {"result": "maybe"})], "'remove' counts as a put, but has no value"),
        (None, [("put", b"new", {}), ("GET", b"old", {})], "what it has read would not be checked"),
        (None, [("get", None, {"result": "no key", "value": b"old"})], "found no key has no value"),
        (None, [("put", b"new", {"result": "OK"})], "the result is one of ok, "),
        (None, [("swap", b"new", {"value": b"old"})], "would be ignored for 'swap'"),
        (RegisterModel(), [("write", 1, {}), ("read", None, {"value": 2})], "would be ignored for 'read'"),
        (RegisterModel(), [("write", 1, {}), ("read", 2, {})], "the value of 'read' would be ignored"),
        (CounterModel(), [("add", 1, {}), ("read", None, {"value": 0})], "would be ignored for 'read'"),
        (CounterModel(), [("add", 1, {}), ("get", None, {"value": 7})], "the value of 'get' would be ignored"),
        (CounterModel(), [("read", None, {"version": 3})], "this model has no versions"),
        (Anything(), [("look", None, {"value": b"seen"})], "would be ignored for 'look'"),
    ],
)
def test_a_result_that_would_be_ignored_is_an_error(model, steps, why):
    with pytest.raises(ValueError, match=why):
        check_history(recorded(*steps), model)


@pytest.mark.parametrize(
    ("model", "steps"),
    [
        (None, [("set", b"one", {}), ("get", None, {"value": b"one"})]),
        (None, [NO_KEY, ("set", b"one", {"answer": True, "value": b"one"}), ("put", b"two", {"answer": "OK"})]),
        (None, [("put", b"one", {"version": 1, "answer": 1}), ("get", None, {"value": b"one", "answer": b"one"})]),
        (None, [("put", b"one", {"value": b""}), ("put", b"two", {"answer": "ok"}), ("delete", None, {"value": b""})]),
        (None, [("put", b"one", {}), ("put", b"two", {"answer": b"one"}), ("delete", None, {"value": b"two"})]),
        (None, [("put", b"one", {}), ("get", None, {"value": b"one", "answer": {"node": 2}})]),
        (LockModel(), [("acquire", None, {"version": 3})]),
        (RegisterModel(), [("write", 1, {"value": 0}), ("read", None, {"answer": 1, "version": 1})]),
        (None, [NO_KEY, ("ping", None, {"result": "failed"})]),
        (RegisterModel(), [("write", [1], {"value": [1]}), ("read", None, {"value": [1], "answer": [1]})]),
        (CounterModel(), [("inc", None, {"answer": 1})]),
        (Anything(), [("look", None, {"version": 3})]),
    ],
)
def test_a_history_with_extra_details_passes(model, steps):
    check_history(iter(recorded(*steps)), model)


@pytest.mark.parametrize(
    ("model", "steps", "why"),
    [
        (None, [], "it has no operations"),
        (None, [("put", b"one", {"result": "maybe"}), ("get", None, {"result": "failed"})], "none has the result ok"),
        (None, [("put", b"one", {}), ("set", b"two", {})], "none that is ok shows the state"),
        (RegisterModel(), [("write", 1, {}), ("read", None, {})], "none that is ok shows the state"),
        (Anything(), [("look", None, {"result": "maybe"})], "none has the result ok"),
    ],
)
def test_a_history_that_cannot_be_wrong_is_an_error(model, steps, why):
    with pytest.raises(ValueError, match=f"nothing to check .*{why}.*Record a last read"):
        check_history(recorded(*steps), model)


def test_a_broken_history_is_still_called_broken():
    with pytest.raises(HistoryBroken) as caught:
        check_history(recorded(("set", b"one", {"answer": 5}), ("get", None, {"value": b"two"})))
    assert "the answer of 'set' would be ignored" in caught.value.__notes__[0]


@pytest.mark.parametrize("name", ["put", "set"])
def test_a_put_under_another_name_explains_the_same_reads(name):
    maybe, got_two = {"result": "maybe"}, ("get", None, {"value": b"two"})
    unknown_writes = [(name, b"one", maybe), (name, b"two", maybe)]
    check_history(recorded(*unknown_writes, got_two))
    check_history(recorded((name, b"two", {}), got_two, ("put", b"two", maybe)))
    with pytest.raises(HistoryBroken):
        check_history(recorded(*unknown_writes, got_two, ("get", None, {"value": b"one"}), got_two))
