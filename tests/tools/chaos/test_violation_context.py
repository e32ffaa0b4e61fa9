"""A violation names the faults and the members of its time."""

from shardkv.tools.chaos.moments import Moment, locate_violations
from shardkv.tools.chaos.nemesis import FaultInterval
from shardkv.tools.testkit.history.history import Op
from shardkv.tools.testkit.history.linearizability import judge


def band(fault, text, begun, *members):
    found = FaultInterval((fault,), text, begun, begun + 1, begun + 2)
    found._members = members
    return found


BANDS = [band("pause-some", "a", 0, "a"), band("kill-all", "group 0", 10, "a", "b"), band("kill-one", "c", 20, "c")]


def test_a_lost_write_names_the_fault_between_the_write_and_the_read():
    ops = [
        Op("c0", "put", b"k", b"old", start=0.5, end=0.6, result="ok"),
        Op("c0", "put", b"k", b"lost", start=9.0, end=9.1, result="ok"),
        Op("c1", "get", b"k", b"old", start=13.0, end=13.1, result="ok"),
    ]
    (moment,) = locate_violations(judge(ops), {("c0", 0.5): "c", ("c0", 9.0): "a", ("c1", 13.0): "b"})
    found = moment.as_json(BANDS)
    assert (found["from_s"], found["to_s"], found["faults"]) == (9.0, 13.1, ["kill-all"])
    assert found["members"] == found["answered_by"] == ["a", "b"]
    assert list(moment.lines(BANDS)) == [
        "where to look, from 9.00 to 13.10 s, answered by a, b: key k: illegal, 2 of 3 operations explained",
        "  10.00 to 12.00 s: kill-all: group 0 (a, b)",
    ]


def test_a_time_without_a_fault_says_so():
    assert list(Moment("x", 5, 6).lines(BANDS))[1] == "  the last fault before it, 0.00 to 2.00 s: pause-some: a"
    assert list(Moment("x", 5, 6).lines(BANDS[1:]))[1] == "  no fault had begun"
