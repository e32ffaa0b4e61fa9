"""Immutable copies of a peer's objects, in which equal copies are one object.

The search continues from these copies, and also compares them. They have every field that the objects have, so a new field
of the core takes part in the search without a change here. What the search cannot handle raises `NotModelled`.
"""

from __future__ import annotations

from collections import deque
from functools import cache


class NotModelled(Exception):
    """The core has something that the search would otherwise ignore."""


TIMES = {
    "Node": "config",
    "CoreState": "config now leader_heard quiet_until election_deadline",
    "Durability": "in_flight_since",
    "Follower": "idle_until asked_until",
    "Candidate": "ask_due",
    "Leader": "since next_heartbeat busy_at idle_until ask_due transfer_until context_sent",
    "LeaderLoss": "turn_at gives_way_until reports",
    "Progress": "heard moved took_s lease_from goal probe_sent inflight",
    "ReadRound": "begun",
}
"""The fields that hold a time. The clock of the search stands still, so no timer expires unless an input in `peer.py` lets
it. Add a new field here after you have given it such an input, or have listed it as not modelled on the search's page."""

_NO_FLOAT = frozenset({int, bool, str, bytes, type(None), type})
_PLAIN = {float, *_NO_FLOAT}
_known = {}


class Frozen:
    """The copy of one object or container. Two copies are equal only if they are the same object."""

    __slots__ = ("kind", "names", "nested", "values")

    def __init__(self, kind, names, values):
        self.kind, self.names, self.values = kind, names, values
        self.nested = tuple(at for at, value in enumerate(values) if type(value) is Frozen)
        for name, value in zip(names, values, strict=False):
            if kind is not dict and type(value) not in _NO_FLOAT and name not in _times(kind) and _has_float(value):
                raise NotModelled(f"{kind.__name__}.{name} may be a timer that never expires: see TIMES in {__name__}")


@cache
def _times(kind):
    return frozenset(TIMES.get(kind.__name__, "").split())


def _has_float(value):
    """Whether this is a float, or a container or an immutable value with one. Mutable objects check their own fields."""
    if type(value) is Frozen:
        return value.kind in _EMPTY and any(map(_has_float, value.values))
    if isinstance(value, (tuple, frozenset)):
        return any(map(_has_float, value))
    fields = getattr(type(value), "__dataclass_fields__", ())
    return type(value) is float or any(_has_float(getattr(value, name)) for name in fields)


_EMPTY = {kind: Frozen(kind, (), ()) for kind in (list, deque, set, dict)}


@cache
def _is_value(kind):
    """Whether objects of this class never change, so that copies can share them."""
    is_frozen = hasattr(kind, "__dataclass_params__") and kind.__dataclass_params__.frozen
    return is_frozen or issubclass(kind, (tuple, frozenset, int, str))


@cache
def _slots(kind):
    return tuple(name for base in kind.__mro__ for name in vars(base).get("__slots__", ()))


def freeze(thing):
    """Return an immutable copy of an object and of all that it refers to. No mutable part may be in it twice."""
    kind, names = type(thing), ()
    if kind is deque and thing.maxlen is not None:
        raise NotModelled("the search cannot copy a deque with a maxlen")
    if kind in _EMPTY and not thing:
        return _EMPTY[kind]
    if kind is list or kind is deque or kind is set:
        parts = sorted(thing) if kind is set else thing
    elif kind is dict:
        names = tuple(sorted(thing))  # the order of insertion would tell equal peers apart
        parts = [thing[name] for name in names]
    elif _is_value(kind):
        _PLAIN.add(kind)
        return thing
    elif not kind.__module__.startswith(("shardkv.", "tests.")):
        raise NotModelled(f"the search cannot copy a {kind.__name__}")
    else:
        names = _slots(kind) + tuple(getattr(thing, "__dict__", ()))
        parts = [getattr(thing, name) for name in names]
    key = kind, names, tuple([part if type(part) in _PLAIN else freeze(part) for part in parts])
    if (found := _known.get(key)) is None:
        found = _known[key] = Frozen(*key)
    return found


def thaw(frozen):
    """Return a new object that equals the one that was frozen."""
    kind, values = frozen.kind, list(frozen.values)
    for at in frozen.nested:
        part = values[at]
        values[at] = thaw(part) if part.values else part.kind()
    if kind is list or kind is deque or kind is set:
        return kind(values)
    if kind is dict:
        return dict(zip(frozen.names, values, strict=True))
    thing = object.__new__(kind)
    for name, value in zip(frozen.names, values, strict=True):
        setattr(thing, name, value)
    return thing
