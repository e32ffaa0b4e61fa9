"""The page of a chaos run, from an outcome that is made by hand."""

from __future__ import annotations

from shardkv.tools.chaos.load import Meter, Second
from shardkv.tools.chaos.nemesis import FaultInterval
from shardkv.tools.chaos.outcome import VIOLATION, ChaosOutcome, ChaosPlan
from shardkv.tools.chaos.page import page
from tests.tools.page_contents import DrawnSpan, PageContents


async def test_the_page_has_a_lane_for_each_fault_beside_what_the_clients_saw() -> None:
    meter = Meter()
    for client, write, answered in (("a", True, True), ("b", False, True), ("c", True, False)):
        meter.begin(client)
        meter.end(client, write=write, answered=answered)
    bands = [
        FaultInterval(("kill-leader", "slow-disk"), "server-1-0; <b>", 1.0, 2.0, 2.5),
        FaultInterval(("slow-disk",), "", 4.0, 4.0, 4.0, "nobody <leads>"),
    ]
    outcome = ChaosOutcome(ChaosPlan(seed=7), VIOLATION, ["a key is <gone>"], bands=bands, meter=meter, lasted_s=5.0)
    outcome.metrics["a new leader"] = [0.25]
    found = PageContents(page(outcome))
    assert found.lanes[:3] == ["calls per second", "latency in ms", "waiting clients"]
    assert set(found.lanes[3:]) == {"kill-leader", "slow-disk"}
    struck = "server-1-0; <b> (1.0 to 2.0 s, kill-leader and slow-disk)"
    assert {DrawnSpan("kill-leader", "block", struck), DrawnSpan("slow-disk", "block", struck)} <= set(found.spans)
    assert DrawnSpan("slow-disk", "half", "nobody <leads> (4.0 to 4.0 s, slow-disk)") in found.spans
    assert all(
        words in found.words for words in ("violation", "a key is <gone>", "a new leader", "calls without an answer")
    )


async def test_the_headline_has_the_longest_time_in_which_clients_waited_in_vain() -> None:
    meter = Meter()
    meter.seconds[:] = [Second(blocked=mark == "w", writes=mark == "+") for mark in "+ww+www+.....+"]
    bands = [FaultInterval(("kill-leader",), "server-1-0", 3.5, 6.0, 7.0)]
    words = PageContents(page(ChaosOutcome(ChaosPlan(seed=7), "passed", bands=bands, meter=meter, lasted_s=14.0))).words
    assert "Passed after 1 fault. No call was answered for 3 s." in words
    assert "2 incidents" in words and "During kill-leader." in words
