"""What all pages of failed tests have in common: the failure as the headline, and the test's calls as steps."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace

from shardkv.tools.common.failed_test import FailedTest, Step, shortened
from shardkv.tools.common.page import COLOUR_BAD, Axis, Card, Lane, Lanes, Page, Span, SpanKind
from shardkv.tools.common.words import pluralize

MAX_LISTED_STEPS = 100
"""How many of the test's last steps are listed beside the chart."""
EVENTS_TAB = "Events"
CLEANUP_BEGINS_TEXT = "the error has been raised, and the test's cleanup begins"
STEP_SPAN_KINDS = (
    SpanKind("step", "a step of the test", "faint", 4, told=True, minor=True),
    SpanKind("failed-check", "failed check", "sign", COLOUR_BAD, "▲"),
)


@dataclass(frozen=True)
class FailureMoment:
    """The moment at which a test went wrong, which can be before it raised its error.

    `what` says what failed at that moment, and is empty if the moment is simply the test's end. `faults` are active
    faults that no step shows, and `about_faults` replaces the page's whole description of faults. `groups` and `lanes`
    are flagged on the chart, and `since_ms` is the earliest time worth showing. `headline` replaces the headline taken
    from the error. `excerpts` are further texts for the failure's card, each with a caption.
    """

    time_ms: float
    what: str = ""
    faults: Sequence[str] = ()
    groups: Sequence[str] = ()
    lanes: Sequence[str] = ()
    since_ms: float = 0
    about_faults: str = ""
    headline: str = ""
    excerpts: Sequence[tuple[str, str]] = ()


def _axis_position(axis: Axis, time_ms: float) -> float:
    return min(max((time_ms - axis.zero_ms) / 1000, 0.0), axis.end)


def _steps_with_start_and_end(steps: Sequence[Step], depth: int, axis: Axis) -> Iterator[tuple[Step, float, float]]:
    """Yield each step of the given `depth` with its start and end on `axis`. A call ends when it returned. A fault,
    or a step without a known end, lasts until the next step that is not nested in it begins."""
    outer = [step for step in steps if step.depth <= depth]
    ends = [*(_axis_position(axis, step.time_ms) for step in outer[1:]), axis.end]
    for step, end in zip(outer, ends, strict=False):
        if step.end_ms and not step.is_fault:
            end = min(end, _axis_position(axis, step.end_ms))
        if step.depth == depth:
            yield step, _axis_position(axis, step.time_ms), end


def step_lanes(steps: Sequence[Step], axis: Axis) -> Iterator[Lane]:
    """Yield a lane for the test's own calls, and one for the episodes of its churns."""
    has_sources = any(step.source for step in steps)
    for depth, name in enumerate(("step", "churn episode")):
        spans = []
        for number, (step, begin, end) in enumerate(_steps_with_start_and_end(steps, depth, axis), 1):
            if depth:
                spans.append(Span("step", begin, end, step.text, step.text))
            else:
                label = f"{step.source}: {step.text}" if step.source else step.text
                # The demo's steps have no lines, and are too long for their bars.
                label = label if has_sources else str(number)
                spans.append(Span("step", begin, end, f"{number}: {step.describe()}", label))
        if spans:
            yield Lane(name, spans)


def step_cards(steps: Sequence[Step], axis: Axis, failed: Step | None = None) -> dict[str, Sequence[Card]]:
    """Return a heading mapped to the cards of the last steps and churn episodes. The episode `failed` is
    highlighted."""
    cards = []
    for number, (step, begin, end) in enumerate(_steps_with_start_and_end(steps, 0, axis), 1):
        when = step.source or f"{number}."
        details = [("Source", step.source)] if step.source else []
        cards.append(Card(step.text, when=when, during=(begin, end), details=details, tab=EVENTS_TAB))
    for step, begin, end in _steps_with_start_and_end(steps, 1, axis):
        tone = "bad" if step is failed else ""
        cards.append(Card(step.text, tone=tone, during=(begin, end), tab=EVENTS_TAB))
    cards.sort(key=lambda card: (card.during or (0,))[0])
    heading = pluralize(len(cards), "step")
    return {
        f"{heading}: the last {MAX_LISTED_STEPS}" if len(cards) > MAX_LISTED_STEPS else heading: cards[
            -MAX_LISTED_STEPS:
        ]
    }


def _is_non_cleanup_step_before(step: Step, time_ms: float) -> bool:
    return step.time_ms <= time_ms and not step.is_cleanup


def _last_matching_step_before(steps: Sequence[Step], time_ms: float, fits: Callable[[Step], bool]) -> Step | None:
    return next((step for step in reversed(steps) if _is_non_cleanup_step_before(step, time_ms) and fits(step)), None)


def _failing_step(test: FailedTest, steps: Sequence[Step], time_ms: float) -> Step | None:
    """Return the episode in which a churn has failed, or else the last call before the failure."""
    last = _last_matching_step_before(steps, time_ms, lambda step: step.depth < 2)
    episode = _last_matching_step_before(steps, time_ms, lambda step: step.depth == 1)
    if episode is None or not test.source:
        return last
    # An error of a churn comes from the churn's line, even if another task has made calls since the episode began.
    lines = {test.source, *test.callers}
    if _last_matching_step_before(steps, episode.time_ms, lambda step: step.depth == 0 and step.source in lines):
        return episode
    return _last_matching_step_before(steps, time_ms, lambda step: step.depth == 0)


def page_with_failure(page: Page, test: FailedTest, run: str, steps: Sequence[Step], moment: FailureMoment) -> Page:
    """Return the page with the failure as its headline and its first card. `run` says what kind of run it was."""
    chart = next((block for block in page.blocks if isinstance(block, Lanes) and block.timed), None)
    if chart is None:  # the frame shows cards only beside a chart
        chart = Lanes("Nothing was recorded", [], (), Axis(0.0, 1.0), timed=True)
        page = replace(page, blocks=[chart, *page.blocks])
    card = _failure_card(test, steps, moment, chart.axis)
    if not chart.lanes:  # the axis is invented
        card = card._replace(when="", details=[(word, text) for word, text in card.details if word != "When"])
    return replace(
        page,
        title=f"{test.name} · {run}",
        headline=shortened(moment.headline) or test.headline(),
        subject="Test:",
        verdict="FAILED",
        bad=True,
        # Only the first line stands in the header, where the disks' "Fine" would contradict the failure.
        text=f"{card.title}.\n{page.subject} {page.text}",
        incidents=[card, *page.incidents],
        incidents_heading="What went wrong" if page.incidents else "The failure",
        lists={**step_cards(steps, chart.axis, _failing_step(test, steps, moment.time_ms)), **page.lists},
    )


def _failure_card(test: FailedTest, steps: Sequence[Step], moment: FailureMoment, axis: Axis) -> Card:
    at = _axis_position(axis, moment.time_ms)
    step = _failing_step(test, steps, moment.time_ms)
    if test.source:
        title = f"{test.error} at {test.source}"
    else:
        title = f"{test.error} after {step.source}" if step and step.source else test.error
    faults = shortened(moment.about_faults or _describe_faults(steps, moment), 1000)
    episode = step.text if step and step.depth else ""
    begin = _axis_position(axis, moment.since_ms)
    when = f"{max(at - begin, 0):.3f} s into the test"
    if axis.end - at >= 0.0005:
        when = f"{axis.end - at:.3f} s before the test ended"
    details = [
        ("When", f"{when}: {moment.what}" if moment.what else when),
        ("In the churn", episode),
        ("Last step", step.describe() if step and not episode else ""),
        ("Faults", faults),
    ]
    # An episode is short beside its churn, so the chart opens on it and on what came just before.
    if step and episode:
        begin = max(begin, at - 3 * (axis.end - _axis_position(axis, step.time_ms)))
    # A little room, so that a step at the very beginning is not drawn on the edge.
    begin = max(begin - (axis.end - begin) / 20, 0.0)
    who_failed = f"{moment.what}." if moment.groups else ""
    excerpts = [*test.callers.items(), (test.source, test.excerpt), ("Message", test.message), *moment.excerpts]
    return Card(
        title,
        " ".join(filter(None, [who_failed, episode and f"In the churn's {episode}.", faults])),
        when,
        "bad",
        (at, at),
        label="the test fails" if moment.what in ("", CLEANUP_BEGINS_TEXT) else "it goes wrong here",
        groups=moment.groups,
        lanes=moment.lanes,
        tab=EVENTS_TAB,
        details=[(word, text) for word, text in details if text],
        commands=[("Run it again", test.command)],
        excerpts=[(caption, text) for caption, text in excerpts if text],
        view=(begin, axis.end),
    )


def _describe_faults(steps: Sequence[Step], moment: FailureMoment) -> str:
    """Name a sweep's crash and the faults that were in force, or else the last fault before the failure."""
    earlier = [step for step in steps if _is_non_cleanup_step_before(step, moment.time_ms)]
    sentences = [f"From {step.text}." for step in earlier if step.is_swept]
    if in_force := [*moment.faults, *(step.describe() for step in earlier if moment.time_ms < step.until_ms)]:
        sentences.append(f"In force: {'; '.join(in_force)}.")
    elif last := _last_matching_step_before(steps, moment.time_ms, lambda step: step.is_fault):
        ago_s = (moment.time_ms - last.time_ms) / 1000
        sentences.append(
            f"None of the test's faults was in force. The last one, {ago_s:.3f} s earlier: {last.describe()}."
        )
    return " ".join(sentences) or "No fault was recorded before it."
