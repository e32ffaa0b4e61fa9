"""The calls of a failed test on its page and in the terminal, from records that are made by hand."""

from __future__ import annotations

from dataclasses import replace

import pytest

from shardkv.tools.common.client_calls import (
    NO_EFFECT,
    NO_ENTRY,
    NOT_KNOWN,
    TOOK_EFFECT,
    CallEffects,
    Change,
    ClientCall,
    RecordedCalls,
    WriteEffect,
)
from shardkv.tools.common.failed_test import FailedTest, Step
from shardkv.tools.common.page import MAX_TABLE_ROWS, Axis, Card, Grid, Lane, Lanes, Page
from shardkv.tools.inspect.cluster.scenario_record import ScenarioRecord
from shardkv.tools.inspect.report.calls_page import page_with_calls
from shardkv.tools.inspect.report.calls_text import maybe_lines
from tests.support.chromium import chromium
from tests.tools.page_contents import PageContents

EVIL = "<script>alert(1)</script>\"'&"
FAILED_MS = 9000
WITHOUT_CALLS = Page(
    "test",
    [
        Lanes("Peers", [Lane("step"), Lane("server-1-0", group="Group 1")], (), Axis(0, 9, unit="s"), timed=True),
        Grid("Events", ["time"]),
    ],
    incidents=[Card("AssertionError", tone="bad", during=(9, 9), tab="Events", view=(0, 9))],
)


def add(begin_ms, key="n", **fields):
    fields = {"client": "client 1", "end_ms": begin_ms + 500, **fields}
    return ClientCall(source="jobs.py:17", text=f"add({key}, 5)", begin_ms=begin_ms, keys=[key], **fields)


def get(begin_ms, key="n", **fields):
    return replace(add(begin_ms, key, **fields), source="jobs.py:37", text=f"get({key})", is_read=True)


def changed(index, old, new, key="n"):
    return WriteEffect(TOOK_EFFECT, gid=1, index=index, term=2, changes=[Change(key, old, new)], repeats=1)


REPEATED_ADD = [
    (add(1000, "other", answer="5"), [changed(3, "none", "5", "other")]),
    (add(2000, error="Maybe"), [changed(4, "none", "5")]),
    (add(3000, error="Maybe"), [WriteEffect(NO_ENTRY)]),
    (add(4000, answer="10"), [changed(5, "5", "10")]),
    (get(5000, answer="b'10'"), []),
]


def recorded(pairs, dropped=0):
    calls = RecordedCalls([call for call, _ in pairs], dropped, {"jobs.py:17": f"> 17 kv.add({EVIL})"})
    return calls, CallEffects([effects for _, effects in pairs])


def page_of(pairs, dropped=0, effects=None):
    calls, its_effects = recorded(pairs, dropped)
    record = ScenarioRecord(
        FAILED_MS,
        steps=[Step(2000, "kill server-1-0", "test_a.py:4", is_fault=True)],
        failure=FailedTest("test", "AssertionError", "10, not 5", "pytest", "test_a.py:9"),
        client_calls=calls,
    )
    return page_with_calls(WITHOUT_CALLS, record, effects or its_effects)


def table_of(page):
    return next(block for block in page.blocks if block.title == "Calls")


def first_rows(page):
    """The third cell of each row that the page opens on."""
    topic = page.incidents[0].topic
    return [row.cells[2] for row in table_of(page).shown() if not topic or row.topics is None or topic in row.topics]


def test_the_table_has_the_calls_among_the_faults_and_ends_with_the_failure():
    assert [row.cells for row in table_of(page_of(REPEATED_ADD)).rows] == [
        ("01.000", "jobs.py:17", "add(other, 5)", "5", "entry 3: none → 5"),
        ("02.000", "test_a.py:4", "kill server-1-0", "", ""),
        ("02.000", "jobs.py:17", "add(n, 5)", "raises Maybe", "took effect, entry 4: none → 5"),
        ("03.000", "jobs.py:17", "add(n, 5)", "raises Maybe", "no entry"),
        ("04.000", "jobs.py:17", "add(n, 5)", "10", "entry 5: 5 → 10"),
        ("05.000", "jobs.py:37", "get(n)", "b'10'", ""),
        ("09.000", "test_a.py:9", "the test fails", "10, not 5", ""),
    ]


def test_a_page_without_calls_stays_as_it_is():
    assert page_of([]) is WITHOUT_CALLS


@pytest.mark.parametrize(
    "effect", [WriteEffect(NO_ENTRY), WriteEffect(NOT_KNOWN, "no session"), WriteEffect(NO_EFFECT, "refused", index=4)]
)
def test_only_a_write_that_took_effect_is_said_to(effect):
    pairs = [(add(2000, error="Maybe"), [effect])]
    words = PageContents(page_of(pairs).html()).words
    assert "took effect" not in words and effect.verdict in words and effect.why in words
    assert maybe_lines(*recorded(pairs)) == []


def test_the_terminal_names_the_last_calls_that_raised_maybe_and_took_effect():
    assert maybe_lines(*recorded(REPEATED_ADD)) == [
        "1 call raised Maybe, and took effect:",
        "  add(n, 5) at jobs.py:17: took effect, entry 4: none -> 5",
    ]
    heading, *lines = maybe_lines(*recorded([(add(n, error="Maybe"), [changed(n, "1", "2")]) for n in range(50)]))
    assert heading == "50 calls raised Maybe, and took effect; the last 3:"
    assert len(lines) == 3 and "entry 49" in lines[-1]


def test_a_call_with_many_writes_shows_that_of_the_key_read_last_and_counts_the_rest():
    writes = [*(changed(n, "1", "2", f"k{n}") for n in range(6)), WriteEffect(NO_ENTRY)]
    page = page_of([(add(1000, "k", error="Maybe"), writes), (get(5000, "k5"), [])])
    lines = table_of(page).rows[0].cells[4].splitlines()
    assert lines[0] == "took effect, entry 5: k5: 1 → 2" and lines[3:] == [
        "and 4 more writes: 3 took effect, 1 no entry"
    ]
    assert page.incidents[0].topic == "only k5" and "add(k, 5)" in first_rows(page)


@pytest.mark.parametrize(
    "later",
    [get(6000, "other", error="Cancelled"), get(6000, "other", end_ms=None), get(FAILED_MS + 5, "other", answer="5")],
)
def test_a_read_that_has_not_answered_before_the_failure_is_not_the_last_read(later):
    assert page_of([*REPEATED_ADD, (later, [])]).incidents[0].topic == "only n"


def test_a_later_call_that_raises_is_on_the_first_screen_whatever_its_key():
    rows = first_rows(page_of([*REPEATED_ADD, (add(6000, "late", error="Unavailable"), [WriteEffect(NO_ENTRY)])]))
    assert "add(late, 5)" in rows and "add(other, 5)" not in rows


@pytest.mark.parametrize("reads", [[], [(get(5000, "typo", error="NoKey"), [])]])
def test_the_page_opens_on_all_calls_if_no_written_key_was_read(reads):
    page = page_of([*REPEATED_ADD[:-1], *reads])
    assert page.incidents[0].tab == "Calls" and {"add(other, 5)", "add(n, 5)"} <= set(first_rows(page))


def test_the_page_says_what_it_lacks():
    page = page_of(REPEATED_ADD, dropped=7, effects=CallEffects(problem="it took more than 5 s"))
    words = PageContents(page.html()).words
    assert "missing: it took more than 5 s." in words and "7 older calls" in words and "shardkv.connect" in words
    assert "the log says" not in words and "took effect" not in words


def test_no_call_is_cut_off_and_many_clients_share_a_heading():
    page = page_of([(add(n, client=f"client {n % 100}"), []) for n in range(MAX_TABLE_ROWS)])
    assert first_rows(page)[0] == "client 0: add(n, 5)"
    assert [lane.group for lane in page.blocks[0].lanes] == ["", *["Clients"] * 100, "Group 1"]


@pytest.mark.slow
@pytest.mark.system
def test_a_reader_gets_from_the_last_key_to_all_calls_and_to_their_code(tmp_path):
    pairs = [(replace(call, keys=[EVIL]) if call.keys == ["n"] else call, its) for call, its in REPEATED_ADD]
    earlier = [(add(n, EVIL), []) for n in range(100)]
    (tmp_path / "page.html").write_text(page_of([*earlier, *pairs]).html(), encoding="utf-8")
    with chromium(tmp_path / "browser") as tab:
        tab.resize(1440, 900)
        tab.open(tmp_path / "page.html")
        assert tab.text("#topic") == f"only {EVIL} ✕" and "add(other" not in tab.text("#panel-1")
        assert "1 call raised Maybe, and took effect add(n, 5) at jobs.py:17." in tab.text("aside")
        tab.value("new Promise(requestAnimationFrame)")
        for selector in "#panel-1 th", "tr.warn", "tr.bad", "#panel-1 > p":
            box = tab.value(f"document.querySelector({selector!r}).getBoundingClientRect().toJSON()")
            assert box["height"] and box["top"] >= 0 and box["bottom"] <= 900, selector
        tab.click("#topic")
        assert "add(other" in tab.text("#panel-1")
        tab.click("tr.warn")
        assert "entry 4 Group 1, term 2; 1 repeat of it changed nothing" in tab.text("#details")
        assert tab.text("#details pre") == f"> 17 kv.add({EVIL})"
        assert not tab.event_params("Runtime.exceptionThrown")
