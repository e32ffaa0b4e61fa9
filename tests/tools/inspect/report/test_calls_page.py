"""The calls of a failed test on its page and in the terminal, from records that are made by hand."""

from __future__ import annotations

from dataclasses import replace

import pytest

from shardkv.tools.common.client_calls import (
    CONFIGURATION_KEY,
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


def recorded(pairs, dropped=0, elsewhere=0):
    calls = RecordedCalls([call for call, _ in pairs], dropped, {"jobs.py:17": f"> 17 kv.add({EVIL})"}, elsewhere)
    return calls, CallEffects([effects for _, effects in pairs])


def page_of(pairs, dropped=0, effects=None, elsewhere=0):
    calls, its_effects = recorded(pairs, dropped, elsewhere)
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


@pytest.mark.parametrize(
    ("count", "ending"), [(20, "jobs.py:17."), (21, "jobs.py:17. The details are of the last 20.")]
)
def test_the_card_of_such_calls_says_if_it_has_the_details_of_only_some(count, ending):
    card = page_of([(add(n, error="Maybe"), [changed(n, "1", "2")]) for n in range(count)]).incidents[1]
    assert card.text.endswith(ending) and len(card.details) == 20


def test_a_call_with_many_writes_shows_that_of_the_key_read_last_and_counts_the_rest():
    writes = [*(changed(n, "1", "2", f"k{n}") for n in range(6)), WriteEffect(NO_ENTRY)]
    page = page_of([(add(1000, "k", error="Maybe"), writes), (get(5000, "k5"), [])])
    lines = table_of(page).rows[0].cells[4].splitlines()
    assert lines[0] == "took effect, entry 5: k5: 1 → 2" and lines[3:] == [
        "and 4 more writes: 3 took effect, 1 no entry"
    ]


@pytest.mark.parametrize(
    "later",
    [get(6000, "other", error="Cancelled"), get(6000, "other", end_ms=None), get(FAILED_MS + 5, "other", answer="5")],
)
def test_a_read_that_has_not_answered_before_the_failure_is_not_the_last_read(later):
    details = dict(page_of([*REPEATED_ADD, (later, [])]).incidents[0].details)
    assert details["Last read"] == "get(n) at jobs.py:37: b'10'"


def test_the_table_opens_on_all_writes_the_calls_that_failed_and_the_last_read():
    calls = [
        add(1000, "a", answer="5"),
        get(2000, "a", answer="5"),
        get(3000, "missing", error="NoKey"),
        get(3500, "hangs", end_ms=None),
        add(4000, "b", answer="5"),
        get(5000, "b", answer="5"),
        get(6000, "c", answer="5"),
    ]
    page = page_of([(call, []) for call in calls])
    assert page.incidents[0].tab == "Calls"
    assert first_rows(page) == ["add(a, 5)", "get(missing)", "get(hangs)", "add(b, 5)", "get(c)", "the test fails"]


CANCELLED = (add(2000, error="Cancelled", next_call=1), [changed(4, "none", "5")])


def test_a_cancelled_write_that_took_effect_is_named_if_its_line_called_again():
    pairs = [CANCELLED, REPEATED_ADD[3]]
    assert maybe_lines(*recorded(pairs)) == [
        "At least 1 call raised Cancelled, and took effect:",
        "  add(n, 5) at jobs.py:17: took effect, entry 4: none -> 5",
    ]
    page = page_of(pairs)
    assert page.incidents[1].label == "Cancelled" and "Maybe" not in PageContents(page.html()).words
    assert page_of([CANCELLED, REPEATED_ADD[1]]).incidents[1].title.startswith("At least 2 calls raised Maybe or")


@pytest.mark.parametrize(
    "calls",
    [
        [CANCELLED[0]],
        [CANCELLED[0], get(5000)],
        [replace(CANCELLED[0], next_call=2), add(2100)],
        [replace(CANCELLED[0], source=""), replace(add(4000), source="")],
    ],
    ids=["last call", "another line", "at the same time", "unknown lines"],
)
def test_otherwise_only_its_row_says_that_a_cancelled_write_took_effect(calls):
    pairs = [(call, CANCELLED[1]) for call in calls]
    page = page_of(pairs)
    assert maybe_lines(*recorded(pairs)) == [] and len(page.incidents) == 1
    assert table_of(page).rows[1].cells[3:] == ("raises Cancelled", "took effect, entry 4: none → 5")


@pytest.mark.parametrize("key", [CONFIGURATION_KEY, "k" * 41])
def test_a_change_has_its_key_unless_the_call_shows_it(key):
    row = table_of(page_of([(add(1000, key, answer="2"), [changed(3, "1", "2", key)])])).rows[0]
    assert row.cells[4] == f"entry 3: {key}: 1 → 2"
    assert (("key", key) in row.details) == (key != CONFIGURATION_KEY)


@pytest.mark.parametrize("pairs", [[], REPEATED_ADD])
def test_the_page_says_that_it_lacks_the_calls_to_other_clusters(pairs):
    card = page_of(pairs, elsewhere=2).incidents[0]
    assert "This page lacks the test's 2 calls to other clusters." in card.text
    assert list(dict(card.details)) == ["Last read of this cluster"] * bool(pairs)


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
def test_a_reader_gets_from_the_writes_to_all_calls_and_to_their_code(tmp_path):
    pairs = [(replace(call, keys=[EVIL]) if call.keys == ["n"] else call, its) for call, its in REPEATED_ADD]
    earlier = [(get(0, "early", answer="5"), []), *((add(n, EVIL), []) for n in range(100))]
    (tmp_path / "page.html").write_text(page_of([*earlier, *pairs]).html(), encoding="utf-8")
    with chromium(tmp_path / "browser") as tab:
        tab.resize(1440, 900)
        tab.open(tmp_path / "page.html")
        assert tab.text("#topic") == "writes, errors, last read ✕"
        assert "add(other" in tab.text("#panel-1") and not {"get(early)", "kill"} & set(tab.text("#panel-1").split())
        assert "1 call raised Maybe, and took effect add(n, 5) at jobs.py:17." in tab.text("aside")
        tab.value("new Promise(requestAnimationFrame)")
        for selector in "#panel-1 th", "tr.warn", "tr.bad", "#panel-1 > p":
            box = tab.value(f"document.querySelector({selector!r}).getBoundingClientRect().toJSON()")
            assert box["height"] and box["top"] >= 0 and box["bottom"] <= 900, selector
        tab.click("#topic")
        assert {"get(early)", "kill"} <= set(tab.text("#panel-1").split())
        tab.click(".card.warn")
        assert tab.text("#topic") == f"only {EVIL} ✕" and "add(other" not in tab.text("#panel-1")
        tab.click("tr.warn")
        assert "entry 4 Group 1, term 2; 1 repeat of it changed nothing" in tab.text("#details")
        assert tab.text("#details pre") == f"> 17 kv.add({EVIL})"
        assert not tab.event_params("Runtime.exceptionThrown")
