"""The frame of all pages and charts: complete, well-formed, safe for any text, and usable with many events."""

from __future__ import annotations

import xml.etree.ElementTree as tree
from itertools import pairwise
from pathlib import Path
from random import Random

import pytest

from shardkv.tools.bench.page import render_report_page
from shardkv.tools.bench.report import Report, format_median, format_spread_percent
from shardkv.tools.common.page import (
    MAX_DRAWN_SPANS,
    MAX_TABLE_ROWS,
    Axis,
    BarChart,
    Card,
    Grid,
    Lane,
    Lanes,
    LineChart,
    Page,
    Span,
    SpanKind,
    render_svg,
    role_spans,
)
from shardkv.tools.common.page import format_compact_number as format_number
from tests.support.chromium import chromium
from tests.tools.page_contents import DrawnSpan, PageContents

EVIL = "<script>alert(1)</script>\"'&"
BARS = BarChart("a < b & c", "s", ("one", "two"), (("first", (1.0, None)), ("second", (0.0, float("nan")))))
LINES = LineChart("times", "x", "y", {"a": [(1.0, 10.0), (1000.0, 20.0)], "b": []}, log_x=True)
KINDS = (
    SpanKind("up", "it runs", told=True),
    SpanKind("sign", "something", "sign", sign="x"),
    SpanKind("never", "unused"),
)


def lanes(*found: Lane, end: float = 10.0) -> Lanes:
    return Lanes("lanes", found, KINDS, Axis(0.0, end, unit="s"), timed=True)


# --- charts ----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("chart", [BARS, LINES, LineChart("none", "x", "y", {}), BarChart("none", "s", ("one",), ())])
def test_a_chart_is_well_formed_in_a_file_and_in_a_page(chart: BarChart | LineChart) -> None:
    assert tree.fromstring(render_svg([chart])).tag.endswith("svg")
    assert chart.title in PageContents(Page("t", [chart]).html()).words


def test_missing_values_are_no_bars() -> None:
    assert render_svg([BARS]).count("n/a") == 2


def test_charts_in_a_file_do_not_overlap() -> None:
    root = tree.fromstring(render_svg([BARS, LINES, BARS]))
    inner = [child for child in root if child.tag.endswith("svg")]
    places = [(float(child.attrib["y"]), float(child.attrib["height"])) for child in inner]
    assert len(places) == 3 and all(y + height <= after for (y, height), (after, _) in pairwise(places))
    assert float(root.attrib["height"]) >= sum(places[-1])


def test_every_point_is_inside_its_chart() -> None:
    rng = Random(3)
    for log in (False, True):
        points = [(rng.lognormvariate(0, 4), rng.lognormvariate(0, 4)) for _ in range(50)]
        drawn = tree.fromstring(render_svg([LineChart("t", "x", "y", {"s": points}, log_x=log, log_y=log)]))
        (line,) = (node for node in drawn.iter() if node.tag.endswith("polyline"))
        for pair in line.attrib["points"].split():
            x, y = map(float, pair.split(","))
            assert 0 <= x <= 1000 and 0 <= y <= 240


@pytest.mark.parametrize(
    ("axis", "texts"),
    [
        (Axis(0, 3, unit="s"), ["0 s", "0.5 s", "1 s", "1.5 s", "2 s", "2.5 s", "3 s"]),
        (Axis(0, 400, unit="s"), ["0 min", "1 min", "2 min", "3 min", "4 min", "5 min", "6 min"]),
        (Axis(0, 3 * 86400, unit="s"), [f"{8 * n} h" for n in range(10)]),
        (Axis(0, 3, unit="shard"), ["shard 0", "shard 1", "shard 2", "shard 3"]),
        (Axis(0.5, 1500, log=True), ["1", "10", "100", "1k"]),
    ],
)
def test_an_axis_names_round_values(axis: Axis, texts: list[str]) -> None:
    assert [text for _, text in axis.ticks()] == texts


# --- lanes -----------------------------------------------------------------------------------------------------------


def test_a_page_shows_its_spans_and_explains_only_the_kinds_that_occur() -> None:
    found = PageContents(
        Page("t", [lanes(Lane("a", [Span("up", 1, 4, "runs"), Span("sign", 2, None, "says x")]))]).html()
    )
    assert found.spans == [DrawnSpan("a", "block", "runs"), DrawnSpan("a", "sign", "says x")]
    assert "it runs" in found.words and "unused" not in found.words


def test_what_a_peer_was() -> None:
    changes = [(0.0, "follower", 1), (2.0, "leader", 2), (3.0, "", 2), (5.0, "follower", 2)]
    assert [(span.kind, span.begin, span.end, span.label) for span in role_spans(changes, 9.0)] == [
        ("follower", 0.0, 2.0, ""),
        ("leader", 2.0, 3.0, "leads term 2"),
        ("follower", 5.0, 9.0, ""),
    ]


def test_many_spans_are_drawn_as_fewer_and_none_is_lost() -> None:
    many = [Span("up", n, n + 0.9, f"run {n}") for n in range(20_000)]
    long = Span("up", 30_000, 60_000, "the long one")
    drawn = [span for row in lanes(Lane("a", [*many, long]), end=60_000).rows() for _, span, _ in row["spans"]]
    assert 100 < len(drawn) <= MAX_DRAWN_SPANS
    assert (drawn[0].begin, drawn[-2].end, drawn[-1]) == (0, 19_999.9, long)
    assert sum(int(span.text.split("(")[1].split()[0]) for span in drawn[:-1]) == len(many)


def test_overlapping_spans_are_drawn_below_each_other_if_asked() -> None:
    spans = [Span("up", 0, 5), Span("up", 1, 3), Span("up", 3, 4), Span("up", 5, 6)]
    (apart,), (flat,) = (list(lanes(Lane("a", spans, apart=each)).rows()) for each in (True, False))
    assert (apart["levels"], flat["levels"]) == (2, 1)
    assert ["--level:1" in style for _, _, style in apart["spans"]] == [False, True, True, False]


# --- tables and pages ------------------------------------------------------------------------------------------------


def test_a_table_is_the_same_in_every_form() -> None:
    grid = Grid("a & b", ["name", "n"])
    grid.add("x|y", "1")
    assert grid.markdown().splitlines() == ["| name | n |", "| --- | ---: |", "| x\\|y | 1 |"]
    text = Page("t", [grid]).html()
    assert '<td>x|y</td><td class="n">1</td>' in text and "a &amp; b" in text
    with pytest.raises(AssertionError, match="1 cells for 2 columns"):
        grid.add("x")


def test_of_a_long_table_the_last_rows_are_shown() -> None:
    grid = Grid("events", ["what"])
    for number in range(10_000):
        grid.add(f"event {number}.", at=number)
    words = PageContents(Page("t", [grid]).html()).words
    assert f"The last {MAX_TABLE_ROWS} of 10000." in words
    assert "event 9999." in words and f"event {10_000 - MAX_TABLE_ROWS}." in words and "event 0." not in words


def test_no_text_can_be_markup() -> None:
    kind = SpanKind(EVIL, EVIL, "sign", sign=EVIL)
    grid = Grid(EVIL, [EVIL])
    grid.add(EVIL)
    line = LineChart(EVIL, EVIL, EVIL, {EVIL: [(1, 1)], "b": []})
    bars = BarChart(EVIL, EVIL, (EVIL, "b"), ((EVIL, (1.0, None)),), EVIL)
    block = Lanes(EVIL, [Lane(EVIL, [Span(EVIL, 0, 1, EVIL, EVIL)], EVIL)], [kind], Axis(0, 1, unit=EVIL), EVIL)
    block.timed = True
    pairs = [(EVIL, EVIL), ("What to do", f"`{EVIL}`")]
    cards = [Card(EVIL, EVIL, EVIL, EVIL, (0, 1), None, EVIL, [EVIL], [EVIL], EVIL, pairs, pairs, EVIL)]
    words = {"doubts": [EVIL], "subject": EVIL, "headline": EVIL, "incidents": cards, "lists": {EVIL: cards}}
    text = Page(EVIL, [block, grid, line, bars], EVIL, EVIL, True, [EVIL], **words).html()
    assert "<script>alert" not in text and text.count("<script") == 1
    assert DrawnSpan(EVIL, "sign", EVIL) in PageContents(text).spans
    assert "<script" not in render_svg([line, bars])


def test_a_figure_that_is_missing_is_a_dash() -> None:
    found = {"a": {"median": 0.5, "spread": 0.25}, "b": {"median": None}}
    assert (format_median(found, "a", ".0%"), format_median(found, "b"), format_median(found, "c")) == ("50%", "-", "-")
    assert (format_spread_percent(found, "a"), format_spread_percent(found, "c")) == ("25", "-")


def test_the_page_of_a_benchmark_has_the_machine_the_charts_and_the_tables() -> None:
    names = ("processor", "cores", "file_system", "kernel", "python", "trio", "lmdb", "cbor2")
    probe = dict.fromkeys(("fdatasync_p50_ms", "fdatasync_p99_ms", "commit_p50_ms", "commit_p99_ms"), 0.2)
    report = Report("kv", "0.1.0", {**dict.fromkeys(names, "<x>"), "memory_gb": 8.0}, ["a < b"], [probe], 3.0)
    text = render_report_page(report, [Grid("table", ["name"])], [BARS])
    assert "&lt;x&gt;" in text and "<x>" not in text and "a &lt; b" in text
    assert "<svg" in text and "<h2>table</h2>" in text


@pytest.mark.system
def test_a_browser_can_search_show_a_moment_and_fold_many_lanes(tmp_path: Path) -> None:
    grid = Grid("events", ["what"])
    for number in range(8):
        grid.add(f"run {number}", at=number)
    block = lanes(Lane("a", [Span("up", n, n + 0.9, f"is in run {n} (a detail)") for n in range(8)]))
    (tmp_path / "t.html").write_text(Page("t", [block, grid]).html(), encoding="utf-8")
    crowd = lanes(*(Lane(f"peer {n}", [Span("up", 0, 10)], f"group {n // 3}") for n in range(42)))
    crowd.folds = True
    cards = [Card("outage", during=(2, 3), groups=["group 12"])]
    (tmp_path / "crowd.html").write_text(Page("t", [crowd], incidents=cards).html(), encoding="utf-8")
    with chromium(tmp_path / "profile") as tab:
        tab.open(tmp_path / "t.html")
        tab.press("/", *"run 3")
        assert tab.text("caption") == "1 of 8 events" and tab.value("all('.off').length") == 7
        tab.click(".track i:nth-child(3)")
        assert tab.text("#detail").endswith(" s a is in run 2")
        tab.press("Escape", "+", ",")
        assert tab.text("#range") == "0.0 s to 5.0 s ✕" and tab.text("caption") == "6 of 8 events"
        assert not tab.event_params("Runtime.exceptionThrown")
        tab.resize(1440, 900)
        tab.open(tmp_path / "crowd.html")
        assert tab.value("all('.group:not(.folded)').map((one) => one.dataset.group)") == ["group 12"]
        assert tab.value("groups[12].offsetTop < groups[0].offsetTop && by('chart').scrollHeight < 450")


def test_a_number_that_rounds_up_to_a_thousand_gets_the_next_suffix():
    assert [format_number(value) for value in (999.4, 999.9, 999_900, 1234)] == ["999", "1k", "1M", "1.23k"]
