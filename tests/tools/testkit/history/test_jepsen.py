"""Histories of Jepsen, as its tests write them."""

from __future__ import annotations

from pathlib import Path

import pytest
from click.testing import CliRunner

from shardkv.tools.cli.main import cli
from shardkv.tools.testkit.history.edn import read_edn
from shardkv.tools.testkit.history.history import FOREVER, NOT_TOLD, BadHistory
from shardkv.tools.testkit.history.linearizability import judge
from shardkv.tools.testkit.history.models import RegisterModel
from shardkv.tools.testkit.history.transactions import AppendModel
from tests.support.histories import RIGHT, WRONG, read_jepsen

pytestmark = pytest.mark.virtual


def test_a_register() -> None:
    ops = read_jepsen(RIGHT, RegisterModel())
    assert [(op.client, op.op, op.value, op.result) for op in ops] == [
        ("0", "read", None, "ok"),
        ("1", "write", 3, "maybe"),
        ("2", "cas", (3, 4), "ok"),
        ("0", "cas", (0, 1), "failed"),
        ("0", "read", None, "ok"),
    ]
    assert ops[0].answer is None and ops[2].answer is NOT_TOLD and ops[1].end == FOREVER and ops[2].start == 0.0035
    assert judge(ops, RegisterModel()).verdict == "ok"
    assert judge(read_jepsen(WRONG, RegisterModel()), RegisterModel()).verdict == "illegal"


def test_transactions_in_one_vector() -> None:
    text = """[{:type :invoke :f :txn :value [[:append 9 1] [:r 8 nil]] :process 0}
               {:type :ok :f :txn :value [[:append 9 1] [:r 8 nil]] :process 0}
               #jepsen.history.Op{:type :invoke :f :txn :value [[:r 9 nil]] :process 0}
               {:type :ok :f :txn :value [[:r 9 []]] :process 0}]"""
    (failed,) = judge(read_jepsen(text, AppendModel()), AppendModel()).failed
    assert failed.why == ("G-single-realtime", "1 ended before 2 began", "2 read list 9 without what 1 appended")


def test_transactions_that_read_only_empty_lists() -> None:
    """They end with the same value with which they began. The names of operations and processes may be missing."""
    text = """{:type :invoke, :process 1, :value [[:r x nil] [:append y 1]]}
              {:type :invoke, :value [[:r y nil] [:append x 1]]}
              {:type :ok, :process 1, :value [[:r x nil] [:append y 1]]}
              {:type :ok, :value [[:r y nil] [:append x 1]]}"""
    (failed,) = judge(read_jepsen(text, AppendModel()), AppendModel()).failed
    assert failed.why[0] == "G2"


def test_the_command(tmp_path: Path) -> None:
    def run(text: str, *options: str) -> tuple[int, str]:
        (tmp_path / "history.edn").write_text(text)
        done = CliRunner().invoke(cli, ["check", str(tmp_path / "history.edn"), *options])
        return done.exit_code, done.output

    assert run(RIGHT, "--model", "register")[0] == 0
    code, output = run(WRONG, "--model", "register")
    assert code == 1 and "cannot follow: 0: read -> 3" in output
    by_key = RIGHT.replace(":value nil", ":value [a nil]").replace("[3 4]", "[a [3 4]]").replace("[0 1]", "[a [0 1]]")
    by_key = by_key.replace(":value 3", ":value [a 3]").replace(":value 4", ":value [a 4]")
    assert run(by_key, "--model", "register", "--by-key")[0] == 0
    code, output = run(RIGHT)
    assert code == 2 and "op is one of get, put, delete for this model, not 'read'" in output


def test_edn() -> None:
    text = r"""; a comment
    [1 -2N 3.5M 1e3 "a \"b\"\n" :key/word sym nil true #_ [left out] \c] #{1 2} {:a [1], :b {}} #inst "2026" ()"""
    assert list(read_edn(text)) == [
        (1, -2, 3.5, 1000.0, 'a "b"\n', "key/word", "sym", None, True, "c"),
        frozenset({1, 2}),
        {"a": (1,), "b": {}},
        "2026",
        (),
    ]


@pytest.mark.parametrize(
    ("text", "why"),
    [
        ("\n{:type", "line 2: { is not closed"),
        ("[1)", "line 1: ) closes nothing"),
        ("{:a}", "a key without a value"),
        ('"open', "no EDN"),
        ("{:type :ok, :f :read, :process 0}", "process 0 has not begun"),
        ("{:f :read}", "has no :type"),
        ("{:type :invoke, :f :push, :process 0}", "op is one of read, write, cas"),
    ],
)
def test_what_is_no_history(text: str, why: str) -> None:
    with pytest.raises(BadHistory, match=why.replace("(", r"\(").replace(")", r"\)")):
        read_jepsen(text, RegisterModel())


@pytest.mark.parametrize(("gap", "verdict"), [(0, "ok"), (1, "illegal")])
def test_unix_times_in_a_file_that_is_sorted_by_process_are_compared_exactly(gap: int, verdict: str) -> None:
    now = 1_800_000_000 * 10**9
    text = f"""{{:type :invoke :f :read :process 0 :time {now + 10 + gap}}}
               {{:type :ok :f :read :value nil :process 0 :time {now + 20}}}
               {{:type :invoke :f :write :value 1 :process 1 :time {now}}}
               {{:type :ok :f :write :value 1 :process 1 :time {now + 10}}}"""
    assert judge(read_jepsen(text, RegisterModel()), RegisterModel()).verdict == verdict
