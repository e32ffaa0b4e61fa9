"""`shardkv check`, the documented format, and the picture."""

from __future__ import annotations

import json
import re
from pathlib import Path

import pytest
from click.testing import CliRunner
from hypothesis import given
from hypothesis import strategies as st

from shardkv.tools.cli.main import cli
from shardkv.tools.testkit.history.history import FOREVER, KV_OP_NAMES, BadHistory, Op, op_to_json_line
from shardkv.tools.testkit.history.html_report import render_history
from shardkv.tools.testkit.history.linearizability import judge
from tests.support.histories import read_history
from tests.support.strategies import CHARACTERS
from tests.tools.page_contents import DrawnSpan, PageContents

pytestmark = pytest.mark.virtual

PAGE = Path(__file__).resolve().parents[4] / "docs/reference/history-format.md"
LEGAL, ILLEGAL = re.findall(r"```jsonl\n(.*?)```", PAGE.read_text(encoding="utf-8"), re.DOTALL)[:2]


def run(*arguments: str, text: str | None = None) -> tuple[int, str]:
    found = CliRunner().invoke(cli, ["check", *arguments], input=text)
    return found.exit_code, found.output


def test_the_examples_of_the_page() -> None:
    code, output = run("-", text=LEGAL)
    assert (code, output.split(":")[0]) == (0, "ok")
    code, output = run("-", text=ILLEGAL)
    assert code == 1 and "cannot follow: b: get k -> one" in output and "--html" in output


def test_json_and_html(tmp_path: Path) -> None:
    file = tmp_path / "h.jsonl"
    file.write_text(ILLEGAL, encoding="utf-8")
    code, output = run(str(file), "--json", "--html", str(tmp_path / "why.html"))
    assert (tmp_path / "why.html").stat().st_mode & 0o777 == 0o600
    found = json.loads(output)
    assert code == 1 and found["verdict"] == "illegal" and found["operations"] == 3
    assert found["failed"][0]["explained"] == 2 and len(found["failed"][0]["stuck"]) == 1
    page = PageContents((tmp_path / "why.html").read_text(encoding="utf-8"))
    assert DrawnSpan("b", "block", "get k -> one [0.5000..0.6000]") in page.spans and "not linearizable" in page.words
    assert [span.text for span in page.spans if span.lane == "key k"] == [
        "is one",
        "is two",
    ]


@pytest.mark.parametrize(("gap", "expected"), [(0, 0), (1, 1)])
def test_unix_times_in_nanoseconds_are_compared_exactly(gap: int, expected: int, tmp_path: Path) -> None:
    now = 1_800_000_000 * 10**9
    put = {"op": "put", "key": "k", "value": "v", "start": now, "end": now + 10, "result": "ok"}
    stale_get = {"op": "get", "key": "k", "start": now + 10 + gap, "end": now + 20, "result": "no key"}
    code, output = run("-", "--html", str(tmp_path / "why.html"), text=json.dumps([put, stale_get]))
    assert (code, output.split(":")[0]) == (expected, "key k" if expected else "ok"), output


def test_a_search_that_is_cut_short_is_told_apart() -> None:
    assert run("-", "--steps", "1", text=LEGAL)[0] == 4


def test_what_cannot_be_read(tmp_path: Path) -> None:
    code, output = run(str(tmp_path / "none"))
    assert code == 3 and output.count("\n") == 1
    (tmp_path / "bytes").write_bytes(b"\xff\xfe\x00")
    assert run(str(tmp_path / "bytes"))[0] == 3


@pytest.mark.parametrize(
    ("line", "why"),
    [
        ("nonsense", "line 1"),
        ("[1]", "no JSON object"),
        ('{"op": "push", "key": "k", "start": 0}', "op is one of"),
        ('{"op": "get", "key": "k", "start": "now"}', "start is a number"),
        ('{"op": "get", "key": "k", "start": 2, "end": 1}', "before it starts"),
        ('{"op": "get", "start": 0}', "no key"),
        ('{"op": "put", "key": "k", "start": 0}', "needs a value"),
        ('{"op": "get", "key": "k", "start": 0, "end": 1, "result": "mismatch"}', "result of a get"),
        ('{"op": "get", "key": "k", "start": 0, "end": 1, "result": "fine"}', "result is one of"),
        ('{"op": "get", "key": "k", "start": 0, "colour": 1}', "unknown field"),
        ('{"op": "put", "key": "k", "value": "v", "version": -1, "start": 0}', "from 0 on"),
        ('{"op": "get", "key_hex": "zz", "start": 0}', "line 1"),
        ('{"op": "get", "key": 5, "start": 0}', "key is text"),
        ('{"op": "get", "key": "k", "start": 1e999}', "start is"),
        pytest.param(json.dumps({"op": "get", "key": "k", "start": 10**400}), "start is", id="beyond a float"),
    ],
)
def test_a_bad_line_is_named(line: str, why: str) -> None:
    with pytest.raises(BadHistory, match=re.escape(why)):
        list(read_history([line]))
    code, output = run("-", text=line)
    assert code == 2 and "line 1" in output and output.count("\n") == 1


texts = st.binary(max_size=6)
times = st.floats(0, 1e6, allow_nan=False)


@pytest.mark.medium
@given(
    st.sampled_from(KV_OP_NAMES),
    texts,
    texts,
    st.none() | st.integers(0, 9),
    times,
    st.floats(0, 10),
    st.text(CHARACTERS, max_size=4),
)
def test_a_line_says_all_of_an_operation(
    op: str, key: bytes, value: bytes, version: int | None, start: float, length: float, client: str
) -> None:
    for end, result in ((start + length, "ok"), (FOREVER, "maybe")):
        has_value = op == "put" or (op, result) == ("get", "ok")
        made = Op(
            client,
            op,
            key,
            value if has_value else None,
            None if op == "get" else version,
            start,
            end,
            result,
            3 if result == "ok" else None,
        )
        (read,) = read_history([op_to_json_line(made)])
        assert read == made


def test_a_picture_hides_nothing_of_what_a_client_said() -> None:
    ops = [
        Op("<b>", "put", b"k", b"<i>", None, 0.0, 1.0, "ok", 1),
        Op("<b>", "get", b"k", b"x&y", None, 2.0, 3.0, "ok", 1),
    ]
    page = PageContents(render_history(ops, judge(ops), "<title>"))
    assert [span.text.split(" [")[0] for span in page.spans if span.lane == "<b>"] == [
        "put k=<i> -> ok, version 1",
        "get k -> x&y, version 1",
    ]


@pytest.mark.parametrize(("version", "plain", "told"), [(4, 0, 0), (1 << 48, 1, 0), (3, 1, 1), (2, 1, 1)])
@pytest.mark.parametrize("condition", [None, 3])
@pytest.mark.parametrize("result", ["ok", "maybe"])
def test_versions_may_jump_only_if_that_is_told_and_never_back(version, plain, told, condition, result) -> None:
    ops = [
        Op("a", "put", b"k", b"one", None, 0, 1, "ok", 3),
        Op("a", "put", b"k", b"two", condition, 2, 3, result, version if result == "ok" else None),
        Op("b", "get", b"k", b"two", None, 4, 5, "ok", version),
    ]
    text = "".join(op_to_json_line(op) + "\n" for op in ops)
    assert (run("-", text=text)[0], run("-", "--jumps", text=text)[0]) == (plain, told)
