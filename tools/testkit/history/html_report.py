"""The HTML page for a checked history.

It draws each client's operations on a timeline, the value that the key must have had at each time, and the answers that
no order of the operations explains.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace

from shardkv.tools.common.page import (
    COLOUR_BAD,
    COLOUR_MUTED,
    Axis,
    Block,
    Card,
    Grid,
    Lane,
    Lanes,
    Page,
    Span,
    SpanKind,
)
from shardkv.tools.testkit.history.history import FOREVER, KV_OP_NAMES, NOT_TOLD, Op, format_value
from shardkv.tools.testkit.history.search import KeyVerdict, Verdict, format_headline, format_reasons

MAX_OPS_DRAWN_PER_KEY = 60
"""The maximum number of a key's operations in the window that is drawn around the failure. Wrong operations outside the
window are drawn in addition."""
MAX_KEYS_SHOWN = 5
MAX_TEXT_LENGTH = 240
"""The length above which an operation's text is shortened."""
OPERATION_SPAN_KINDS = (
    SpanKind("get", "a get", colour=2),
    SpanKind("put", "a put", colour=5),
    SpanKind("delete", "a delete", colour=4),
    SpanKind("done", "an operation", colour=5),
    SpanKind("refused", "no effect: it was refused", colour=COLOUR_MUTED),
    SpanKind("failed", "no effect: it failed", "faint", COLOUR_MUTED),
    SpanKind("maybe", "nobody knows whether it took effect", "half", 3),
    SpanKind("conflict", "the smallest part that is wrong", colour=3),
    SpanKind("wrong", "no order of the operations explains this answer", colour=COLOUR_BAD),
)
ALL_SPAN_KINDS = (SpanKind("state", "the value that the key must have had", "faint", 5), *OPERATION_SPAN_KINDS)
VERDICT_TEMPLATES = {"ok": "{}", "illegal": "not {}", "unknown": "undecided"}
RULE_EXPLANATIONS = {
    "linearizable": "A history is linearizable if one order of its operations explains every answer. In this order, an "
    "operation that began after another one had ended comes after it."
}


def render_history(history: Sequence[Op], verdict: Verdict, title: str = "history") -> str:
    """Return the HTML page for `history` and its `verdict`. It shows up to `MAX_KEYS_SHOWN` keys: those that failed or,
    if none did, the busiest."""
    keys = verdict.failed or sorted(verdict.keys, key=lambda key: -key.ops)
    shown = keys[:MAX_KEYS_SHOWN]
    text = (
        f"{sum(key.ops for key in verdict.keys)} operations, keys: {len(verdict.keys)}. "
        f"{RULE_EXPLANATIONS.get(verdict.rule, '')}"
    )
    if len(keys) > len(shown):
        text += f" {len(keys) - len(shown)} more keys are not shown."
    findings = [
        line for key in verdict.failed[:MAX_KEYS_SHOWN] for line in (format_headline(key), *format_reasons(key))
    ]
    blocks: list[Block] = []
    cards = []
    for number, key in enumerate(shown):
        # The first key is the chart, and has its operations listed below. Each further one is a tab.
        lanes = timeline_for_key(history, key)
        tab = f"Key {format_value(key.key)}" if number else "Operations"
        blocks += [
            replace(lanes, timed=not number, tab=tab),
            *(replace(grid, tab=tab) for grid in _wrong_operations_table(key)),
        ]
        if not number:
            blocks.append(_operations_table(lanes, tab))
        if verdict.failed:
            cards.append(_violation_card(key, lanes, tab, is_chart=not number))
    word = VERDICT_TEMPLATES[verdict.verdict].format(verdict.rule)
    stuck = (op for key in verdict.failed if key.verdict == "illegal" for op in key.stuck)
    top = next((f"No order explains {shorten_middle(str(op))}" for op in stuck), f"The history is {word}.")
    is_bad = verdict.verdict != "ok"
    return Page(title, blocks, text, word, is_bad, findings, subject="History:", headline=top, incidents=cards).html()


def _violation_card(key: KeyVerdict, lanes: Lanes, tab: str, *, is_chart: bool) -> Card:
    wrong = [span for lane in lanes.lanes for span in lane.spans if span.kind in ("wrong", "conflict")]
    within = (min(span.begin for span in wrong), max(span.until for span in wrong)) if wrong and is_chart else None
    details = [("Why", shorten_middle(line)) for line in (format_headline(key), *format_reasons(key))]
    return Card(lanes.title, format_headline(key), tone="bad", within=within, tab=tab, details=details)


def _operations_table(lanes: Lanes, tab: str) -> Grid:
    grid = Grid("The operations in the chart", ["client", "operation"], 2, tab=tab)
    drawn = ((lane.name, span) for lane in lanes.lanes for span in lane.spans if span.kind != "state")
    for client, span in sorted(drawn, key=lambda one: one[1].begin):
        grid.add(client, span.text, at=span.begin, bad=span.kind == "wrong")
    return grid


def _wrong_operations_table(key: KeyVerdict) -> Iterator[Grid]:
    """Yield a table of the operations that the chart marks as wrong, if there are any. A short bar has no room for its
    label."""
    grid = Grid("The operations that are wrong", ["operation", "why"], 2)
    for op in sorted(
        {*key.conflict[:MAX_OPS_DRAWN_PER_KEY], *key.stuck[:MAX_OPS_DRAWN_PER_KEY]},
        key=lambda op: (op.start, op.client),
    ):
        why = "no order explains this answer" if op in key.stuck else "it is in the smallest part that is wrong"
        grid.add(shorten_middle(str(op)), why, bad=op in key.stuck)
    if key.verdict == "illegal" and grid.rows:
        yield grid


def operation_span(op: Op, end: float, wrong: str = "", number: int | None = None) -> Span:
    """Return the bar that shows `op` in its client's lane. An operation without an answer extends to `end`, the end of
    the chart.

    `number` is its position in the order that was found or in the conflict, if it has one. `wrong` is "wrong" or
    "conflict" to highlight it as part of a violation.
    """
    done = op.op if op.op in KV_OP_NAMES else "done"
    kind = wrong or {"ok": done, "maybe": "maybe", "failed": "failed"}.get(op.result, "refused")
    text = str(op).removeprefix(f"{format_value(op.client)}: ")
    label = f"wrong: {_operation_label(op)}" if wrong == "wrong" else _operation_label(op)
    if number is not None:
        text, label = f"{text}, number {number}", f"{number}. {label}"
    return Span(kind, op.start, end if op.end == FOREVER else op.end, shorten_middle(text), shorten_middle(label))


def timeline_for_key(history: Sequence[Op], key: KeyVerdict) -> Lanes:
    """Return the timeline for one key: a lane for each client, below a lane with the key's values in the longest order
    found, if there is one."""
    ops = sorted((op for op in history if op.key == key.key), key=lambda op: op.start)
    near = _ops_around_failure(ops, key)
    # The wrong operations are drawn even outside of the window. `stuck` are those that could not come next.
    shown = list(dict.fromkeys([*near, *key.conflict, *key.stuck[:MAX_OPS_DRAWN_PER_KEY]]))
    # There may be nothing to show: the verdict on transactions has the empty key, whatever keys they were recorded
    # with.
    begin = min((op.start for op in shown), default=0.0)
    end = max((op.end if op.end != FOREVER else op.start for op in shown), default=1.0)
    end = max(end, begin + 1e-6)  # the axis needs a length
    lanes = []
    # Without an order there are no values to draw. The verdict on transactions never has one.
    if key.order:
        # A history of a single object, such as a queue, has the empty key.
        name = f"key {format_value(key.key)}" if key.key else "state"
        # `_value_spans` begins with the first operation, which may be long before the window.
        lanes.append(Lane(name, [span for span in _value_spans(key, end) if span.until > begin]))
    lanes.extend(_client_lanes(shown, key, end))
    subject = f"Key {format_value(key.key)}" if key.key else "All operations"
    title = f"{subject}: {VERDICT_TEMPLATES[key.verdict].format(key.model._rule)}"
    return Lanes(title, lanes, ALL_SPAN_KINDS, Axis(begin, end, unit="s"), _timeline_caption(key, len(shown), len(ops)))


def _client_lanes(shown: Sequence[Op], key: KeyVerdict, end: float) -> Iterator[Lane]:
    """Yield a lane for each client, with its operations numbered and the wrong ones marked."""
    # The sentences of `why` refer to operations by their places in the conflict.
    numbers = {op: number for number, op in enumerate(key.conflict if key.why else key.order, 1)}
    stuck = key.stuck if key.verdict == "illegal" else ()  # an undecided search has only stopped there
    wrong = dict.fromkeys(key.conflict, "conflict") | dict.fromkeys(stuck, "wrong")
    for client in sorted({op.client for op in shown}):
        spans = [operation_span(op, end, wrong.get(op, ""), numbers.get(op)) for op in shown if op.client == client]
        yield Lane(client, spans, apart=True)


def _timeline_caption(key: KeyVerdict, shown: int, total: int) -> str:
    if key.why:
        text = f"{key.why[0]}: " + "; ".join(key.why[1:]) + "."
    else:
        text = f"{len(key.order)} of {key.ops} operations fit into an order. Their numbers are their places in it."
    if shown < total:
        text += f" {shown} of them are shown" + (", around the failure." if key.stuck else ".")
    return text


def _value_spans(key: KeyVerdict, end: float) -> Iterator[Span]:
    """Yield a bar for each successive value of the key, up to the first answer that cannot be explained.

    Each operation is drawn as taking effect as early as the order allows.
    """
    model = key.model
    state = model._initial_state(key.key)
    at = since = 0.0
    for op, after in zip(key.order, key.states(), strict=True):
        at = max(at, op.start)
        if after != state:
            yield _value_span(model._format_state(state), since, at)
            since, state = at, after
    # The last value is known only until a stuck operation must have happened. `max` prevents a negative length.
    yield _value_span(model._format_state(state), since, max(min([end, *(op.end for op in key.stuck)]), since))


def _value_span(text: str, since: float, until: float) -> Span:
    return Span("state", since, until, shorten_middle(f"is {text}"), shorten_middle(text.partition(", version")[0]))


def shorten_middle(text: str) -> str:
    """Cut out the middle of a long text. Otherwise a page with many large values has tens of megabytes."""
    return (
        text if len(text) <= MAX_TEXT_LENGTH else f"{text[: MAX_TEXT_LENGTH // 2]} ... {text[-MAX_TEXT_LENGTH // 3 :]}"
    )


def _ops_around_failure(ops: list[Op], key: KeyVerdict) -> list[Op]:
    if len(ops) <= MAX_OPS_DRAWN_PER_KEY or not key.stuck:
        return ops[:MAX_OPS_DRAWN_PER_KEY]
    # Stuck transactions may have another key than `ops`, and begin after all of them.
    at = next((i for i, op in enumerate(ops) if op.start >= min(s.start for s in key.stuck)), len(ops))
    # Two thirds of the window show what led to the failure, and the rest what followed. At either end it stays full.
    first = max(0, min(at - MAX_OPS_DRAWN_PER_KEY * 2 // 3, len(ops) - MAX_OPS_DRAWN_PER_KEY))
    return ops[first : first + MAX_OPS_DRAWN_PER_KEY]


def _operation_label(op: Op) -> str:
    match op.op, op.result:
        case "get", "ok":
            return f"got {format_value(op.value)}"
        case "put", "ok" | "maybe":
            return f"put {format_value(op.value)}"
        case _, "ok" | "maybe":
            result = op.value if op.answer is NOT_TOLD else op.answer
            return op.op if result is None or op.op == "txn" else f"{op.op} {format_value(result)}"
        case _:
            return op.result
