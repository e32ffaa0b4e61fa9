"""Immutable copies of a peer's objects, in which equal copies are one object.

The search continues from these copies, and also compares them. They have every field that the objects have, so a new
field of the core takes part in the search without a change here. What the search cannot handle raises `NotModelled`.
"""

from __future__ import annotations

from collections import deque
from functools import cache
from operator import attrgetter


class NotModelled(Exception):
    """The core has something that the search would otherwise ignore."""


TIMES = {
    "Node": "config",
    "CoreState": "config now leader_heard quiet_until election_deadline",
    "Durability": "in_flight_since",
    "PauseDoubt": "_heartbeat_s _awake_since _long_pause_left_s _last_contact",
    "Follower": "idle_until asked_until",
    "Candidate": "ask_due",
    "Leader": "since next_heartbeat busy_at idle_until ask_due transfer_until context_sent",
    "FastFailoverState": "turn_at gives_way_until reports",
    "Progress": "heard moved took_s lease_from goal probe_sent inflight",
    "ReadRound": "begun",
}
"""The fields that hold a time. The clock of the search stands still, so no timer expires unless an input in `peer.py`
lets it. Add a new field here after you have given it such an input, or have listed it as not modelled on the search's
page."""

_NO_FLOAT = frozenset({int, bool, str, bytes, type(None), type})
_CONTAINERS = frozenset({list, deque, set, dict})
_without_float = {}
"""Immutable values by their `id`: 1.0 equals 1, so an equal value proves nothing."""


class Shape:
    """A class, the names of an object's fields or a dict's keys, and the classes of their values. Copying is much of
    the search's work, so all that follows from these is worked out once."""

    def __init__(self, kind, names, kinds):
        self.kind, self.names, self.copies = kind, names, {}
        self.has_slots = bool(_slots(kind))
        self.mutable = [at for at, one in enumerate(kinds) if not _is_value(one)]
        fields, times = () if kind is dict else names, TIMES.get(kind.__name__, "").split()
        self.may_be_timers = [at for at, name in enumerate(fields) if _may_have_float(kinds[at]) and name not in times]


_shape = cache(Shape)


class Frozen:
    """The copy of one object or container. Two copies are equal only if they are the same object."""

    __slots__ = ("kind", "shape", "values")

    def __init__(self, shape, values):
        self.kind, self.shape, self.values = shape.kind, shape, values
        for at in shape.may_be_timers:
            if _has_float(values[at]):
                field = f"{shape.kind.__name__}.{shape.names[at]}"
                raise NotModelled(f"{field} may be a timer that never expires: see TIMES in {__name__}")


def _has_float(value):
    """Whether this is a float, or a container or an immutable value with one. Mutable objects check their own
    fields."""
    kind = type(value)
    if kind in _NO_FLOAT or id(value) in _without_float:
        return False
    if kind is Frozen:
        parts = value.values if value.kind in _CONTAINERS else ()
    elif isinstance(value, (tuple, frozenset)):
        parts = value
    else:
        parts = [getattr(value, name) for name in getattr(kind, "__dataclass_fields__", ())]
    if kind is float or any(map(_has_float, parts)):
        return True
    if parts:
        _without_float[id(value)] = value
    return False


def _may_have_float(kind):
    """Whether a field with a value of this class needs `_has_float`. Mutable objects check their own fields."""
    return kind in _CONTAINERS or (_is_value(kind) and kind not in _NO_FLOAT and not issubclass(kind, (int, str)))


def _is_value(kind):
    """Whether objects of this class never change, so that copies can share them."""
    is_frozen = hasattr(kind, "__dataclass_params__") and kind.__dataclass_params__.frozen
    return is_frozen or kind is float or kind in _NO_FLOAT or issubclass(kind, (tuple, frozenset, int, str))


def _slots(kind):
    return tuple(name for base in kind.__mro__ for name in vars(base).get("__slots__", ()))


@cache
def _slot_reader(kind):
    """Return the names of a class's slots, and a function that returns an object's values for them."""
    if not kind.__module__.startswith(("shardkv.", "tests.")):
        raise NotModelled(f"the search cannot copy a {kind.__name__}")
    names = _slots(kind)
    if len(names) < 2:  # `attrgetter` would not return a tuple
        return names, lambda thing: [getattr(thing, name) for name in names]
    return names, attrgetter(*names)


_EMPTY = {kind: Frozen(_shape(kind, (), ()), ()) for kind in _CONTAINERS}


def freeze(thing):
    """Return an immutable copy of a mutable object and of all that it refers to. No mutable part may be in it twice."""
    kind = type(thing)
    if kind not in _CONTAINERS:
        names, read_slots = _slot_reader(kind)
        parts = [*read_slots(thing)] if names else []
        if fields := getattr(thing, "__dict__", None):
            names += tuple(fields)
            parts += fields.values()
    elif kind is deque and thing.maxlen is not None:
        raise NotModelled("the search cannot copy a deque with a maxlen")
    elif not thing:
        return _EMPTY[kind]
    elif kind is dict:
        names = tuple(sorted(thing))  # the order of insertion would tell equal peers apart
        parts = [*map(thing.get, names)]
    else:
        names, parts = (), sorted(thing) if kind is set else [*thing]
    shape = _shape(kind, names, tuple(map(type, parts)))
    for at in shape.mutable:
        parts[at] = freeze(parts[at])
    values = tuple(parts)
    if (found := shape.copies.get(values)) is None:
        found = shape.copies[values] = Frozen(shape, values)
    return found


def thaw(frozen):
    """Return a new object that equals the one that was frozen."""
    kind, shape, values = frozen.kind, frozen.shape, [*frozen.values]
    for at in shape.mutable:
        part = values[at]
        values[at] = thaw(part) if part.values else part.kind()
    fields = zip(shape.names, values)  # noqa: B905  (a list has no names)
    if kind in _CONTAINERS:
        return kind(fields if kind is dict else values)
    thing = object.__new__(kind)
    if shape.has_slots:
        for name, value in fields:
            setattr(thing, name, value)
    else:
        thing.__dict__ = dict(fields)
    return thing
