"""One frame for all HTML pages and SVG charts of shardkv.

The classes of this module describe *what* a page shows. The `page*` files next to it define its look and behaviour.

    Page       a headline, a verdict, incidents, a chart over time, and the other blocks in tabs
    Card       an incident, or a lesser item beside it, with its place on the chart and its details
    Lanes      rows over a common axis, most often time, with a legend; what is in a row is a `Span` of some `SpanKind`
    Grid       a table; if its rows have times, a list of events that can be searched
    HtmlBlock  a block that brings its own markup, such as the log browser
    BarChart   a chart of bars; `render_svg` writes charts as a file of their own
    LineChart  a chart of lines

A page is one file and loads nothing from elsewhere. The template engine escapes every value except an `HtmlBlock`'s
markup. Without JavaScript, all panes are stacked vertically, and the selection, the rates and the entries of logs are
missing. A page stays usable with 10,000 events: spans that are too narrow to be seen alone are drawn as one, and a long
list shows only its last rows.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from functools import cache
from itertools import groupby, pairwise
from pathlib import Path
from typing import TYPE_CHECKING, Any, ClassVar, NamedTuple

if TYPE_CHECKING:
    from jinja2 import Template

MAX_DRAWN_SPANS = 4000
"""The approximate maximum number of spans drawn in one block of lanes. Above it, narrow spans are merged."""
MAX_TABLE_ROWS = 2000
"""The usual maximum number of rows that a page shows of one table. A longer table shows its last rows."""
MAX_UNFOLDED_INCIDENTS = 5
"""How many incidents a page shows before it folds the rest."""
COLOUR_PALETTE = (
    *("#5a5fcf", "#1f8a80", "#3b66c4", "#b0720a", "#8a46bd"),
    *("#3a8540", "#c23f78", "#8a5a3c", "#3a7ca8", "#75791c"),
)
"""The palette for terms, groups and series, indexed by their number. White text is readable on every colour."""
Colour = int | str
"""An index into `COLOUR_PALETTE`, or one of the names below, whose colours differ between the light and the dark
theme."""
COLOUR_BAD, COLOUR_MUTED, COLOUR_TEXT, COLOUR_LEADER, COLOUR_NEUTRAL = "bad", "quiet", "ink", "lead", "calm"


def _css_colour(colour: Colour) -> str:
    """Return the CSS value for `colour`."""
    return COLOUR_PALETTE[colour % len(COLOUR_PALETTE)] if isinstance(colour, int) else f"var(--{colour})"


def format_compact_number(value: float) -> str:
    """Format `value` with three significant digits: 0.123, 45.6, 7.89k, 1.2M."""
    value = float(f"{value:.3g}")  # round first, or 999.9 would be shown as 1e+03
    for scale, suffix in ((1e6, "M"), (1e3, "k")):
        if abs(value) >= scale:
            return f"{value / scale:.3g}{suffix}"
    return f"{value:.3g}"


# --- axes ------------------------------------------------------------------------------------------------------------

_TIME_TICK_STEPS_S = (10, 20, 30, 60, 120, 300, 600, 1200, 1800, 3600, 7200, 14400, 28800, 86400)


def _format_utc(zero_ms: int, after_s: float) -> str:
    seconds, ms = divmod(zero_ms + round(1000 * after_s), 1000)
    return f"{datetime.fromtimestamp(min(seconds, 1e11), UTC):%Y-%m-%d %H:%M:%S}.{ms:03}"


@dataclass(frozen=True)
class Axis:
    """A chart axis, which maps values to positions between 0 and 1.

    `unit` is "s" for times, or the name of what is counted ("shard"). If `zero_ms`, the wall time of the value 0, is
    set, times are shown in UTC. `is_virtual` says that the times come from a simulated clock.
    """

    begin: float
    end: float
    log: bool = False
    unit: str = ""
    zero_ms: int = 0
    is_virtual: bool = False

    @classmethod
    def over(cls, values: Iterable[float], log: bool = False, room: float = 1.0) -> Axis:
        """Create an axis that covers `values`. It runs from 0 (from the smallest positive value if `log`) to the
        largest value times `room`."""
        known = [value for value in values if math.isfinite(value) and (value > 0 or not log)]
        return cls(min(known, default=0.1) if log else 0.0, room * (max(known, default=1.0) or 1.0), log)

    def _scaled(self, value: float) -> float:
        return math.log10(max(value, self.begin)) if self.log else value

    def at(self, value: float) -> float:
        """Return the position of `value` on the axis, clamped to the range from 0 to 1."""
        low, high = self._scaled(self.begin), self._scaled(self.end)
        return min(max((self._scaled(value) - low) / ((high - low) or 1.0), 0.0), 1.0)

    def ticks(self, most: int = 10) -> list[tuple[float, str]]:
        """Return the position and the label of each tick mark. Ticks are at round values, about `most` of them at most
        on a linear axis."""
        if self.log:
            powers = range(math.ceil(math.log10(self.begin) - 1e-9), math.floor(math.log10(self.end) + 1e-9) + 1)
            return [(self.at(10.0**power), format_compact_number(10.0**power)) for power in powers]
        least = (self.end - self.begin) / most or 1.0
        step = self._tick_step(least if self.unit in ("", "s") else max(least, 1.0))
        shift = self.zero_ms % (1000 * step) / 1000
        first, last = math.ceil((self.begin + shift) / step - 1e-9), math.floor((self.end + shift) / step + 1e-9)
        values = (step * count - shift for count in range(first, last + 1))
        return [(self.at(value), self._tick_label(value, step)) for value in values]

    def _tick_step(self, least: float) -> float:
        if self.unit == "s" and least > _TIME_TICK_STEPS_S[0]:
            days = 86400.0 * math.ceil(least / 86400)
            return next((float(step) for step in _TIME_TICK_STEPS_S if step >= least), days)
        power = 10.0 ** math.floor(math.log10(least))
        return next(power * factor for factor in (1, 2, 5, 10) if power * factor >= least * (1 - 1e-9))

    def _tick_label(self, value: float, step: float) -> str:
        if self.unit != "s":
            return f"{self.unit} {value:g}" if self.unit else format_compact_number(value)
        if self.zero_ms:
            text = _format_utc(self.zero_ms, value)
            if step >= 7200:
                return text[:16]  # the date, hours and minutes
            return text[11:19] if step >= 1 else text[11:]  # the time of day, without or with a fraction
        if step >= 3600:
            return f"{value / 3600:.12g} h"
        if step >= 60:
            return f"{value / 60:.12g} min"
        return f"{value:.12g} s"


# --- lanes -----------------------------------------------------------------------------------------------------------


class SpanKind(NamedTuple):
    """A kind of span, and how it is drawn. `means` is its text in the legend.

    `look` is one of block, half, faint and dashed (a bar), thin and dotted (a line along the lane), over and under (a
    line at the lane's edge), line (a vertical line) and sign (the character `sign`). If `told` is set, such spans are
    listed when the reader selects a moment. The legend folds away the `minor` kinds.
    """

    name: str
    means: str
    look: str = "block"
    colour: Colour = COLOUR_TEXT
    sign: str = ""
    told: bool = False
    minor: bool = False


class Span(NamedTuple):
    """An interval in a lane, from `begin` to `end` on the axis, or a single point if `end` is None.

    `text` continues the name of the lane: "server-1-0" "leads in term 2 (0.2 to 3.1 s)". The page shows it as the
    span's tooltip; the list for a moment leaves out the parentheses. `label` is written inside the span if there is
    room. `colour` replaces the kind's, for example by the number of a term.
    """

    kind: str
    begin: float
    end: float | None = None
    text: str = ""
    label: str = ""
    colour: Colour | None = None

    @property
    def until(self) -> float:
        """The span's `end`, or its `begin` if it is a single point."""
        return self.begin if self.end is None else self.end


class Lane(NamedTuple):
    """One row of a `Lanes` block, with spans or a chart. `group` is the heading that neighbouring lanes share. With
    `apart`, overlapping spans are stacked. If `entries` is set, the lane shows a log, and its right edge is at that log
    index."""

    name: str
    spans: Sequence[Span] = ()
    group: str = ""
    apart: bool = False
    chart: LineChart | None = None
    entries: int = 0


class WriteRates(NamedTuple):
    """The write rates of each group of lanes. `counts` holds (n, keys written, keys deleted) for the n-th interval of
    length `step` after `begin` on the axis."""

    begin: float
    step: float
    counts: Mapping[str, Sequence[tuple[int, int, int]]]


@dataclass
class Lanes:
    """Lanes over a common axis. With `timed`, they are the page's chart, and the axis is in seconds. With `folds`, each
    group shrinks to one row if there are many lanes. For `tab`, see `Page`."""

    form: ClassVar[str] = "lanes"
    title: str
    lanes: Sequence[Lane]
    kinds: Sequence[SpanKind]
    axis: Axis
    text: str = ""
    timed: bool = False
    rates: WriteRates | None = None
    folds: bool = False
    tab: str = ""

    def legend(self) -> list[tuple[SpanKind, str]]:
        """Return the span kinds that occur in these lanes, each with its CSS colour."""
        there = {span.kind for lane in self.lanes for span in lane.spans}
        there |= {name for lane in self.lanes if lane.chart for name in lane.chart.series}
        return [(kind, _css_colour(kind.colour)) for kind in self.kinds if kind.name in there]

    def rows(self) -> Iterator[dict[str, Any]]:
        """Yield the template's data for each lane, merging narrow spans if there are more than `MAX_DRAWN_SPANS`."""
        kinds = {kind.name: kind for kind in self.kinds}
        width = (self.axis.end - self.axis.begin) / MAX_DRAWN_SPANS
        drawn = [lane.spans for lane in self.lanes]
        while sum(map(len, drawn)) > MAX_DRAWN_SPANS and width < self.axis.end - self.axis.begin:
            drawn = [_merge_narrow_spans(lane.spans, width) for lane in self.lanes]
            width *= 2
        for lane, spans in zip(self.lanes, drawn, strict=True):
            levels = _stack_levels(spans) if lane.apart else [0] * len(spans)
            yield {
                "lane": lane,
                "levels": max(levels, default=0) + 1,
                "chart": lane.chart and lane.chart.drawn(self.axis, kinds),
                "spans": [
                    (kinds[span.kind], span, self._style(span, kinds[span.kind], level))
                    for span, level in zip(spans, levels, strict=True)
                ],
            }

    def groups(self) -> list[tuple[str, list[dict[str, Any]]]]:
        """Return the result of `rows`, grouped under the lanes' headings."""
        return [(name, list(rows)) for name, rows in groupby(self.rows(), lambda row: row["lane"].group)]

    def _style(self, span: Span, kind: SpanKind, level: int) -> str:
        left = 100 * self.axis.at(span.begin)
        style = f"left:{left:.4g}%"
        if span.end is not None:
            style += f";width:{100 * self.axis.at(span.end) - left:.4g}%"
        colour = kind.colour if span.colour is None else span.colour
        return (
            style
            + (f";--c:{_css_colour(colour)}" if colour != COLOUR_TEXT else "")
            + (f";--level:{level}" if level else "")
        )


def _merge_narrow_spans(spans: Sequence[Span], width: float) -> list[Span]:
    """Merge neighbouring spans of the same kind that together are no wider than `width`."""
    groups: list[list[Span]] = []
    open_: dict[str, list[Span]] = {}
    for span in spans:
        group = open_.get(span.kind)
        if group and group[0].begin <= span.begin and span.until <= group[0].begin + width:
            group.append(span)
        else:
            open_[span.kind] = [span]
            groups.append(open_[span.kind])
    return [group[0] if len(group) == 1 else _merge_spans(group) for group in groups]


def _merge_spans(group: list[Span]) -> Span:
    first, last = group[0], group[-1]
    end = None if first.end is None else max(span.until for span in group)
    return first._replace(end=end, text=f"{first.text} ... {last.text} ({len(group)} together)", label="")


def _stack_levels(spans: Sequence[Span]) -> list[int]:
    """Return, for each span, the first level within its lane at which it overlaps no earlier span."""
    free: list[float] = []
    levels = []
    for span in spans:
        level = next((number for number, until in enumerate(free) if until <= span.begin), len(free))
        free[level : level + 1] = [span.until]
        levels.append(level)
    return levels


# --- lanes of peers --------------------------------------------------------------------------------------------------

ROLE_SPAN_KINDS = (
    SpanKind("leader", "leads", colour=COLOUR_LEADER, told=True),
    SpanKind("candidate", "asks for votes", "half", COLOUR_NEUTRAL, minor=True),
    SpanKind("follower", "follows", "thin", COLOUR_NEUTRAL),
)
_ROLE_VERBS = {"leader": "leads", "candidate": "asks for votes", "follower": "follows"}


def role_spans(changes: Iterable[tuple[float, str, int]], end: float, zero_ms: int = 0) -> Iterator[Span]:
    """Yield a span (of a kind in `ROLE_SPAN_KINDS`) for each period in which a peer had one Raft role. Each of
    `changes` is (time, role, term), where the role "" means that the peer went down. `end` is where the lane ends. For
    `zero_ms`, see `Axis`."""
    for (begin, role, term), (until, _, _) in pairwise([*changes, (end, "", 0)]):
        if role:
            when = " to ".join(_format_utc(zero_ms, at)[11:] if zero_ms else f"{at:.3f}" for at in (begin, until))
            text = f"{_ROLE_VERBS[role]} in term {term} ({when} {'UTC' if zero_ms else 's'})"
            yield Span(
                role, begin, until, text, {"leader": f"leads term {term}", "candidate": "asks for votes"}.get(role, "")
            )


def group_heading(gid: int) -> str:
    """Return the heading for the lanes of a group's peers: "Group N", or "Controllers" for group 0."""
    return f"Group {gid}" if gid else "Controllers"


# --- tables ----------------------------------------------------------------------------------------------------------


class Row(NamedTuple):
    """One row of a `Grid`. `at` is its time on the page's chart, `bad` marks a row that reports a problem, and `group`
    is the heading of the lanes that it belongs to.

    The other fields are for a row with a time. `tone` is "warn", "step" or empty. A row with `topics` is hidden while a
    card's `topic` is chosen that is not among them. Selecting the row shows its `details`, and the grid's excerpt of
    its `source`.
    """

    cells: tuple[str, ...]
    at: float | None = None
    bad: bool = False
    group: str = ""
    tone: str = ""
    topics: Sequence[str] | None = None
    details: Sequence[tuple[str, str]] = ()
    source: str = ""


@dataclass
class Grid:
    """A table as data, for pages, terminals and docs. The first `words` columns have words, the others numbers. A page
    shows `text` below it. `excerpts` has the code at each `source` of a row."""

    form: ClassVar[str] = "grid"
    title: str
    columns: Sequence[str]
    words: int = 1
    rows: list[Row] = field(default_factory=list)
    tab: str = ""
    text: str = ""
    excerpts: Mapping[str, str] = field(default_factory=dict)
    most_rows: int = MAX_TABLE_ROWS

    def add(self, *cells: str, at: float | None = None, bad: bool = False, group: str = "") -> None:
        """Append a row with one cell for each column. `Row` describes the other arguments."""
        assert len(cells) == len(self.columns), f"{len(cells)} cells for {len(self.columns)} columns: {cells}"
        self.rows.append(Row(cells, at, bad, group))

    def shown(self) -> list[Row]:
        """Return the rows that appear on a page: the last `most_rows`."""
        return self.rows[-self.most_rows :]

    def markdown(self) -> str:
        """Render the table as Markdown, with the numeric columns aligned right."""
        rule = ["---" if at < self.words else "---:" for at in range(len(self.columns))]
        lines = [self.columns, rule, *(row.cells for row in self.rows)]
        return "\n".join("| " + " | ".join(cell.replace("|", "\\|") for cell in line) + " |" for line in lines)


# --- charts ----------------------------------------------------------------------------------------------------------

# Both charts give the template heights in pixels and widths in percent, so that they fit any window.


@dataclass(frozen=True)
class BarChart:
    """A horizontal bar chart. Each of `rows` is a label with one value per series. The text `missing` is shown for a
    value of None."""

    form: ClassVar[str] = "chart"
    title: str
    unit: str
    series: tuple[str, ...]
    rows: tuple[tuple[str, tuple[float | None, ...]], ...]
    missing: str = "n/a"

    def drawn(self) -> dict[str, Any]:
        """Return the layout that the template draws. The longest bar leaves room for its number."""
        axis = Axis.over(value for _, row in self.rows for value in row if value is not None)
        labels, bars, y = [], [], 0
        for label, row in self.rows:
            labels.append((y + 14, label))
            for at, value in enumerate(row):
                known = value is not None and math.isfinite(value)
                text = f"{format_compact_number(value)} {self.unit}" if value is not None and known else self.missing
                bars.append((y + 18 + 13 * at, 80 * axis.at(value or 0.0) if known else 0.0, _css_colour(at + 2), text))
            y += 30 + 13 * len(row)
        return {"height": y, "labels": labels, "bars": bars}


@dataclass(frozen=True)
class LineChart:
    """A line chart. Each series is a list of (x, y) points, joined in order. `x` and `y` are the names of the axes,
    which begin at 0 unless they are logarithmic. With `filled`, the series are drawn as areas, each in front of the
    previous one."""

    form: ClassVar[str] = "chart"
    title: str
    x: str
    y: str
    series: Mapping[str, Sequence[tuple[float, float]]]
    log_x: bool = False
    log_y: bool = False
    filled: bool = False
    height: int = 240

    def drawn(self, across: Axis | None = None, kinds: Mapping[str, SpanKind] | None = None) -> dict[str, Any]:
        """Return the layout that the template draws. A chart inside a lane takes its x axis (`across`) and its colours
        (`kinds`) from the lanes."""
        height = self.height
        points = [point for found in self.series.values() for point in found]
        up = Axis.over([y for _, y in points], self.log_y, room=1.15)
        axis = across or Axis.over([x for x, _ in points], self.log_x)
        curves = []
        for at, (name, found) in enumerate(self.series.items()):
            places = [(1000 * axis.at(x), height * (1 - up.at(y))) for x, y in found]
            if self.filled and places:
                places = [(places[0][0], height), *places, (places[-1][0], height)]
            curves.append(
                (" ".join(f"{x:.1f},{y:.1f}" for x, y in places), _css_colour(kinds[name].colour if kinds else at + 2))
            )
        return {
            "height": height if across else height + 40,
            "plot": height,
            "filled": self.filled,
            "curves": curves,
            "up": [
                (height * (1 - place), text) for place, text in up.ticks(min(5, height // 20)) if place or self.log_y
            ],
            "across": [] if across else [(100 * place, text) for place, text in axis.ticks(6)],
            "names": None if across else (self.x, self.y),
        }


Chart = BarChart | LineChart


def _titled_chart(chart: Chart) -> dict[str, Any]:
    """Return the template's data for `chart` in an SVG file: its title, its legend, its layout, and the height of title
    and legend."""
    names = list(chart.series) if len(chart.series) > 1 else []
    legend = [(name, _css_colour(at + 2)) for at, name in enumerate(names)]
    return {"title": chart.title, "legend": legend, "drawn": chart.drawn(), "top": 26 + 16 * math.ceil(len(names) / 2)}


def render_svg(charts: Sequence[Chart]) -> str:
    """Render `charts`, stacked vertically, as the text of one SVG file."""
    text = _template().render(charts=[_titled_chart(chart) for chart in charts])
    return "".join(f"{line}\n" for line in text.splitlines() if line.strip())


@dataclass(frozen=True)
class HtmlBlock:
    """A block with its own markup and script. `html` is not escaped, so it must hold no raw text from a user."""

    form: ClassVar[str] = "widget"
    title: str
    html: str


Block = Lanes | Grid | Chart | HtmlBlock


# --- pages -----------------------------------------------------------------------------------------------------------


class Note(NamedTuple):
    """One part of a page's verdict: a short heading, a sentence, and details as (label, text) pairs."""

    head: str
    text: str
    details: Sequence[tuple[str, str]] = ()
    bad: bool = False


class Card(NamedTuple):
    """An incident or other item that the reader can select beside the chart. `tone` is "bad", "warn" or empty, and a
    `doubt` draws it dashed.

    On the chart's axis, `during` is the range that it certainly covers, and `within` the wider range that it may cover.
    It is drawn across its `groups` with its `label`. Selecting it flags its `lanes`, opens its `tab`, and shows its
    `details`, `excerpts` and `commands`, each with a caption. With a `view`, selecting it also zooms the chart to that
    range, and hides the rows that are not about its `topic`. An incident has the lesser cards in `folded` below it,
    under `folded_heading`.
    """

    title: str
    text: str = ""
    when: str = ""
    tone: str = ""
    during: tuple[float, float] | None = None
    within: tuple[float, float] | None = None
    label: str = ""
    groups: Sequence[str] = ()
    lanes: Sequence[str] = ()
    tab: str = ""
    details: Sequence[tuple[str, str]] = ()
    commands: Sequence[tuple[str, str]] = ()
    doubt: str = ""
    excerpts: Sequence[tuple[str, str]] = ()
    view: tuple[float, float] | None = None
    topic: str = ""
    folded_heading: str = ""
    folded: Sequence[Card] = ()

    def for_script(self) -> dict[str, Any]:
        """Return the fields that the page's JavaScript needs to draw and select this card."""
        names = ("tone", "during", "within", "label", "groups", "lanes", "tab", "view", "topic")
        return {name: getattr(self, name) for name in names} | {"doubt": bool(self.doubt)}


@dataclass
class Page:
    """A whole page. `verdict` says how it went; `bad` makes it red, and None neither red nor green. `findings` is a
    list of what is wrong, and `notes` and `doubts` say more. `subject` is shown before the verdict, and the first line
    of `text` below it.

    The `incidents` are ranked, and `lists` has lesser cards by heading. A block is in the tab that it names, or else in
    one with its title. Without timed lanes, a page has no panes and no cards, and its blocks are stacked vertically.
    """

    title: str
    blocks: Sequence[Block]
    text: str = ""
    verdict: str = ""
    bad: bool | None = False
    findings: Sequence[str] = ()
    notes: Sequence[Note] = ()
    doubts: Sequence[str] = ()
    subject: str = ""
    headline: str = ""
    incidents: Sequence[Card] = ()
    lists: Mapping[str, Sequence[Card]] = field(default_factory=dict)
    incidents_heading: str = ""

    def html(self) -> str:
        """Render the page as one self-contained HTML document."""
        main = next((block for block in self.blocks if isinstance(block, Lanes) and block.timed), None)
        tabs: dict[str, list[Block]] = {}
        for block in self.blocks:
            if block is not main:
                tabs.setdefault(getattr(block, "tab", "") or block.title, []).append(block)
        # A page whose maker has ranked nothing still opens on what is wrong.
        is_unranked = self.bad and self.findings and not self.incidents
        details = [("Finding", line) for line in self.findings]
        page = (
            replace(self, incidents=[Card(self.verdict, self.findings[0], tone="bad", details=details)])
            if is_unranked
            else self
        )
        return (
            _template()
            .render(page=page, main=main, tabs=tabs, titled=_titled_chart, unfolded=MAX_UNFOLDED_INCIDENTS)
            .lstrip()
        )


def _read_asset(name: str) -> str:
    return Path(__file__).with_name(name).read_text(encoding="utf-8")


@cache
def _template() -> Template:
    """Load the Jinja template. This is deferred until the first page is rendered, because most commands render none."""
    from jinja2 import Environment, StrictUndefined

    environment = Environment(autoescape=True, undefined=StrictUndefined, trim_blocks=True, lstrip_blocks=True)
    return environment.from_string(_read_asset("page.html"), {"source": _read_asset})
