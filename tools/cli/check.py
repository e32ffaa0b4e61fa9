"""`shardkv check`: whether a recorded history is what its model allows."""

from __future__ import annotations

import json
import sys
import time
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from shardkv.tools.cli.common import json_option, named_object, put_out
from shardkv.tools.failure import NEGATIVE, UNREACHABLE, USAGE, fail, warn

if TYPE_CHECKING:
    from shardkv.tools.checker.history import Op
    from shardkv.tools.checker.search import Model, Verdict

UNKNOWN = 4


@click.command()
@click.argument("history", type=click.Path(path_type=Path, allow_dash=True), metavar="HISTORY")
@click.option(
    "--model",
    "name",
    default="versioned",
    show_default=True,
    metavar="NAME",
    help="What was used: versioned (keys with versions), register, counter, set, queue, lock, append (lists in "
    "transactions), or your own MODULE:CLASS.",
)
@click.option("--initial", metavar="JSON", help="The state at the beginning.")
@click.option("--isolation", metavar="LEVEL", help="With --model append: what the transactions should be.")
@click.option("--by-key", is_flag=True, help="Of Jepsen: each value is [KEY, VALUE].")
@click.option(
    "--strict", is_flag=True, help="Do not pass a history in which keys begin at version 1 again after a delete."
)
@click.option("--html", type=click.Path(dir_okay=False, path_type=Path), help="Write the operations as an HTML page.")
@click.option(
    "--steps",
    type=click.IntRange(1),
    default=3_000_000,
    show_default=True,
    help="The most steps of the search for each key.",
)
@json_option
def check(
    history: Path,
    name: str,
    initial: str | None,
    isolation: str | None,
    by_key: bool,
    strict: bool,
    html: Path | None,
    steps: int,
    as_json: bool,
) -> None:
    """Check whether a history of operations is linearizable, or its transactions serializable. docs/history-format.md
    describes the file; - reads standard input. A file that ends in .edn is a history of Jepsen.

    \b
    Examples: shardkv check history.jsonl --html why.html
              shardkv check history.edn --model register
    Exit codes: 0 yes; 1 no; 2 a line is wrong; 3 the file cannot be read; 4 the search reached --steps without an answer.
    --json: one object: verdict operations keys seconds failed ([{key verdict explained ops stuck conflict why}])
    old_rule (true if it passes only without --strict).
    """
    from shardkv.tools.checker.history import text_of
    from shardkv.tools.checker.picture import picture
    from shardkv.tools.checker.search import headline, reasons

    options = {} if isolation is None else {"isolation": isolation}
    model = model_of(name, initial, options)
    ops = _read(history, model, by_key)
    began = time.monotonic()
    try:
        verdict = model._judge(ops, steps_max=steps)
    except (ValueError, TypeError) as error:
        fail(f"{history}: model {name}: {error}", USAGE)
    today = verdict
    if verdict.verdict != "ok" and name == "versioned" and not strict:
        verdict = _by_old_rule(ops, model, verdict, steps)
    seconds = time.monotonic() - began
    if html is not None:
        html.write_text(picture(ops, verdict, str(history)), encoding="utf-8")
    if as_json:
        failed = [
            {
                "key": text_of(key.key),
                "verdict": key.verdict,
                "explained": len(key.order),
                "ops": key.ops,
                "stuck": [str(op) for op in key.stuck],
                "conflict": [str(op) for op in key.conflict],
                "why": list(key.why),
            }
            for key in verdict.failed
        ]
        sums = {"verdict": verdict.verdict, "operations": len(ops), "keys": len(verdict.keys)}
        put_out({**sums, "seconds": round(seconds, 3), "failed": failed, "old_rule": verdict is not today})
    else:
        for key in verdict.failed:
            click.echo(headline(key))
            for line in reasons(key):
                click.echo(f"  {line}")
        click.echo(f"{verdict.verdict}: {len(ops)} operations on {len(verdict.keys)} keys, {seconds:.2f} s")
        if verdict.failed and html is None:
            click.echo("to see the operations: --html why.html")
    sys.exit({"ok": 0, "illegal": NEGATIVE}.get(verdict.verdict, UNKNOWN))


def _by_old_rule(ops: list[Op], model: Any, today: Verdict, steps: int) -> Verdict:
    """The verdict by the first release's rule for versions if that is "ok", and otherwise today's."""
    from shardkv.tools.legacy.versions import judge_by_old_rule

    old = judge_by_old_rule(ops, model, today, steps)
    rule = "the first release's rule, in which a key begins at version 1 again after a delete"
    if old.verdict == "ok":
        warn(f"warning: this history passes by {rule}. By today's rule it is {today.verdict}: see --strict")
        return old
    if (today.verdict, old.verdict) == ("illegal", "unknown"):
        warn(f"with more --steps, this history might pass by {rule}")
    return today


def _read(history: Path, model: Model, by_key: bool) -> list[Op]:
    """The operations of the file."""
    from shardkv.tools.checker.history import BadHistory, read_history
    from shardkv.tools.checker.jepsen import read_jepsen

    try:
        with click.open_file(str(history), encoding="utf-8") as file:
            if history.suffix == ".edn":
                return read_jepsen(file.read(), model, by_key=by_key)
            return list(read_history(file, model.ops))
    except BadHistory as error:
        fail(f"{history}: {error}", USAGE)
    except (OSError, UnicodeDecodeError) as error:
        fail(f"{history} cannot be read: {error}", UNREACHABLE)


def model_of(name: str, initial: str | None, options: dict[str, Any]) -> Model:
    """The model of this name, or of this MODULE:CLASS."""
    from shardkv.tools.checker.models import MODELS

    if ":" not in name and name not in MODELS:
        fail(f"--model {name}: it is one of {', '.join(MODELS)}, or MODULE:CLASS", USAGE)
    made = MODELS.get(name) or named_object("--model", name)
    try:
        found: Model = made(**options) if initial is None else made(json.loads(initial), **options)
    except (AttributeError, TypeError, ValueError) as error:
        fail(f"--model {name}: {error}", USAGE)
    return found
