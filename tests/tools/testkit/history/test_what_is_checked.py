"""`shardkv check` says "ok" only of what it has checked, and reads a history in every form."""

import gzip
import io
import json

import pytest
from click.testing import CliRunner

from shardkv.testing import Model, QueueModel
from shardkv.tools.cli.main import cli
from shardkv.tools.testkit.history import history_file
from shardkv.user_files import BadText
from tests.support.histories import RIGHT, WRONG
from tests.support.pipes import hesitant_pipe
from tests.tools.page_contents import PageContents

pytestmark = pytest.mark.virtual

REGISTER, APPEND = ("--model", "register"), ("--model", "append")


def run(data, *options):
    done = CliRunner().invoke(cli, ["check", "-", *options], input=data, catch_exceptions=False)
    return done.exit_code, done.output


def lines(*rows):
    """One after another, all ok. `...` leaves a field out."""
    whole = [{"start": 2 * at, "end": 2 * at + 1, "result": "ok", **row} for at, row in enumerate(rows)]
    return "".join(json.dumps({k: v for k, v in row.items() if v is not ...}) + "\n" for row in whole)


def call(f, value="nil", answer=None, process=0, more=""):
    event = "{{:process {} :type :{} :f :{} :value {} {}}}\n".format
    return event(process, "invoke", f, value, more) + event(process, "ok", f, answer or value, more)


WRITE, PUT, GET = {"op": "write", "value": 1}, {"op": "put", "key": "k", "value": "v"}, {"op": "get", "key": "k"}


@pytest.mark.parametrize(
    ("text", "options", "why"),
    [
        ("", (), "it has no operations"),
        ("[]", (), "it has no operations"),
        ("{:process :nemesis :type :info :f :start}", (), "it has no operations"),
        (lines(PUT, PUT), (), "nothing to check"),
        (lines({**GET, "result": "failed"}), (), "none has the result ok"),
        (lines(WRITE, {"op": "read"}), REGISTER, "nothing to check"),
        (lines({"op": "enqueue", "value": 1, "answer": None}), ("--model", "queue"), "nothing to check"),
        (lines({"op": "txn", "value": [["r", "x", None]]}), APPEND, "nothing to check"),
        (lines({"op": "txn", "value": [["r", "x", [1]]]}), APPEND, "line 1: what a read has in value would not"),
        (lines({"op": "txn", "value": [["append", "x", 1]], "answer": [["r", "x", []]]}), APPEND, "other appends"),
        (call("txn", "[[:append 1 1]]", "[[:r 1 nil]]"), APPEND, "event 2: the answer of a transaction"),
        (lines({**WRITE, "answer": "OK"}), REGISTER, "write returns nothing"),
        (lines({"op": "enqueue", "value": 5, "answer": 1}), ("--model", "queue"), "enqueue returns nothing"),
        (lines({"op": "read", "answer": "0"}), ("--model", "counter"), "is a number, not '0'"),
        (lines({"op": "add", "value": "x"}, {"op": "read", "answer": "x"}), ("--model", "set"), "a list of members"),
        (lines(WRITE), ("--model", "builtins:object"), "no subclass of"),
        (lines(WRITE, {"op": "read", "value": 2}), REGISTER, "line 2: a read takes no value"),
        (lines({"op": "dequeue", "value": 2}), ("--model", "queue"), "a dequeue takes no value"),
        (lines({"op": "read", "answer": 9, "result": ...}), REGISTER, "no result, so answer would not"),
        (lines({**GET, "value": "x", "result": None}), (), "no result, so value would not"),
        (lines({**GET, "value": "x", "end": ...}), (), "there is no end"),
        (lines({**GET, "value": "x", "happened": False}), (), "happened contradicts"),
        (lines({**GET, "value": "x", "version": 3}), (), "put what it found into now"),
        (lines({**GET, "value": "x", "result": "no key"}), (), "found no key has no value"),
        (lines({**PUT, "op": "delete"}), (), "value of a delete"),
        (lines({**PUT, "key_hex": "00"}), (), "key and key_hex differ"),
        ('{"op": "read", "answer": 1, "answer": 2, "start": 0}', REGISTER, "'answer' is there twice"),
        (call("read", more=":result 5"), REGISTER, ":result would not be checked"),
        (call("read", "[1 nil]", "[1 5]"), REGISTER, "add --by-key"),
        (call("read", "nil", "5"), (*REGISTER, "--by-key"), "each :value is [KEY VALUE]"),
        (call("read").replace(":ok :f :read", ":ok :f :write"), REGISTER, "has begun another operation"),
        ("0\t:invoke\t:read\tnil\n", REGISTER, "use the history.edn"),
        ("[" * 101, (), "no JSON"),
        ("{:a " * 101, (), "nested more than 100"),
        ('{"a": ' * 101 + "1" + "}" * 101, (), "nested more than 100"),
        ('{"a": ' * 100_000, (), "nested more than 100"),
    ],
    ids=lambda value: f"{value!s:.30}",
)
def test_what_cannot_be_checked_is_refused_in_a_line(text, options, why):
    code, output = run(text, *options)
    assert code == 2 and why in output and output.count("\n") == 1


def test_it_counts_what_it_has_checked():
    text = lines(WRITE, {"op": "read", "answer": 1}, {"op": "read"}, {**WRITE, "result": None})
    told = "ok: 4 operations on 1 keys, 1 answers checked, 1 with an unknown outcome, 1 reads without an answer,"
    assert run(text, *REGISTER)[1].startswith(told)
    assert json.loads(run(text, *REGISTER, "--json")[1])["answers"] == 1


def as_json(edn):
    return list(history_file.read_edn(edn))


FORMS = {
    "edn": lambda edn: edn,
    "vector": lambda edn: f"; a comment\n[{edn}]",
    "records": lambda edn: edn.replace("{:type", "#jepsen.history.Op{:type"),
    "array": lambda edn: json.dumps(as_json(edn)),
    "pretty array": lambda edn: json.dumps(as_json(edn), indent=2),
    "json lines": lambda edn: "\r\n".join(map(json.dumps, as_json(edn))),
    "gzip": lambda edn: gzip.compress(edn.encode()),
    "byte order mark": lambda edn: edn.encode("utf-8-sig"),
    "crlf": lambda edn: edn.replace("\n", "\r\n").encode(),
    "named processes": lambda edn: edn.replace(":process 0", ':process "c1"').replace(":process 1", ":process [:n 1]"),
    "printed forms": lambda edn: edn.replace(
        ":error :timeout",
        r""":error [#:db{:code 1} #"a\d+\"" #object[a.B$C 0x1f "x"] #<Thing a->b> #'a/b ##NaN 1/2 ^:m [] \( #a.B$C{}]""",
    ),
}


@pytest.mark.parametrize("form", FORMS)
def test_each_form_of_a_history_gets_the_same_verdict(form):
    for edn, code in ((RIGHT, 0), (WRONG, 1)):
        found, output = run(FORMS[form](edn), *REGISTER)
        assert found == code and "5 operations on 1 keys, 3 answers checked" in output


@pytest.mark.parametrize(("answer", "code"), [("1", 0), ("2", 1), ('"1"', 1), ("nil", 1)])
def test_keys_of_jepsen_are_kept_apart(answer, code):
    for write, read, options in (("write", "read", REGISTER), ("put", "get", ())):
        text = (
            call(write, 1, more=":key 7") + call(write, 2, more=':key "7"') + call(read, "nil", answer, more=":key 7")
        )
        assert run(text, *options)[0] == code


def test_the_order_decides_between_equal_times():
    assert run(call("write", 1, more=":time 5") + call("read", process=1, more=":time 5"), *REGISTER)[0] == 1


def test_a_dequeue_of_jepsen_that_finds_nothing_is_an_answer():
    assert run(call("enqueue", 1) + call("dequeue"), "--model", "queue")[0] == 1


def test_what_is_left_out_is_named():
    code, output = run(call("read", more=":shard 3") + "{:process :admin :type :info :f :setup}", *REGISTER)
    assert code == 0 and "not checked: the :info events of admin" in output and "not looked at: shard" in output


@pytest.mark.parametrize(("process", "code"), [(":final", 2), (7, 2), (":nemesis", 0)])
def test_only_the_nemesis_may_have_an_operation_that_the_model_lacks(process, code):
    ended, output = run(call("read") + call("final-read", process=process), *REGISTER)
    assert ended == code and ("not 'final-read': rename it" in output) == bool(code), output


class Cell(Model):
    def apply(self, state, op):
        return (op.value, None) if op.op == "put" else (state, state)


class CellThatCompares(Model):
    def apply(self, state, op):
        return (op.value, None) if op.op == "put" or op.value == state else None


@pytest.mark.parametrize("model", ["Cell", "CellThatCompares"])
def test_a_get_of_a_model_of_ones_own_is_checked(model):
    def code(*rows):
        return run(lines(*rows), "--model", f"{__name__}:{model}")[0]

    assert [code(PUT, {**GET, "value": value}) for value in "vw"] == [0, 1]
    assert (code({**GET, "value": "v"}), code({**GET, "result": "no key"})) == (1, 0)


def test_a_history_is_limited_also_after_it_is_unpacked(monkeypatch):
    monkeypatch.setattr(history_file, "MAX_HISTORY_BYTES", 500)
    for data in (b" " * 501, gzip.compress(b" " * 501)):
        code, output = run(data)
        assert code == 2 and "at most 1 GiB" in output
    code, output = run(gzip.compress(b" " * 400)[:-9])
    assert code == 3 and "cut off" in output


@pytest.mark.medium
def test_the_page_lists_what_is_wrong_and_never_replaces_the_history(tmp_path):
    file, page = tmp_path / "history", tmp_path / "why.html"
    file.write_text(WRONG)
    assert CliRunner().invoke(cli, ["check", str(file), *REGISTER, "--html", str(file)]).exit_code == 2
    assert CliRunner().invoke(cli, ["check", str(file), *REGISTER, "--html", str(page)]).exit_code == 1
    words = PageContents(page.read_text()).words
    assert "wrong: read 3" in words and "The operations that are wrong" in words and file.read_text() == WRONG


def test_control_characters_stay_text():
    code, output = run(lines({"client": "\x1b[2J", "op": "read", "answer": "\x1b]0;x\x07\nline"}), *REGISTER)
    assert code == 1 and "\x1b" not in output and "\nline" not in output


def test_empty_fields_that_a_struct_writes_are_no_reason_to_refuse():
    empty = {"value": "", "version": 0, "now": 0}
    text = lines(
        {**PUT, "now": 1},
        {**GET, "value": "v", "version": 0, "now": 1},
        {**GET, "value": "v", "version": 1, "now": 1},
        {**GET, **empty, "result": None, "end": None},
        {**PUT, "op": "delete", "value": ""},
        {**GET, **empty, "result": "no key"},
    )
    assert run(text)[0] == 0
    assert [run(lines(WRITE, {"op": "read", "value": 0, "answer": answer}), *REGISTER)[0] for answer in (1, 0)] == [
        0,
        1,
    ]
    assert run(lines(WRITE, {"op": "read", "value": 0}, {"op": "read", "answer": 1}), *REGISTER)[0] == 2


@pytest.mark.parametrize(
    ("model", "row", "right"),
    [
        ("register", {"op": "cas", "value": [None, 1]}, 1),
        ("counter", {"op": "add", "value": 1}, 1),
        ("set", {"op": "add", "value": 1}, [1]),
    ],
)
def test_null_from_a_write_that_cannot_return_it_is_an_unknown_answer(model, row, right):
    for answer, code in ((right, 0), (None, 1)):
        assert run(lines({**row, "answer": None}, {"op": "read", "answer": answer}), "--model", model)[0] == code


@pytest.mark.parametrize(
    ("model", "rows", "words"),
    [
        ("register", [{"op": "read", "answer": None}, {"op": "read", "answer": 7, "result": "maybe"}], "the answers"),
        ("versioned", [{**GET, "result": "no key"}, {**GET, "value": "v", "result": "failed"}], "the answers"),
        ("lock", [{"op": "acquire", "answer": "5"}], "fencing tokens that are text"),
        ("append", [{"op": "txn", "key": "a", "answer": [["r", "x", []]]}], "the keys of transactions"),
    ],
)
def test_a_field_that_does_not_count_gets_a_warning(model, rows, words):
    code, output = run(lines(*rows), "--model", model)
    assert code == 0 and f"warning: not checked: {words}" in output


def test_true_is_no_echo_of_1_in_jepsen():
    assert run(call("add", 1) + call("add", 1, "true"), "--model", "set")[0] == 1


class CountingQueue(QueueModel):
    def apply(self, state, op):
        after, answer = super().apply(state, op)
        return after, len(after) if op.op == "enqueue" else answer


def test_a_subclass_may_give_an_operation_an_answer():
    for answer, code in ((1, 0), (2, 1)):
        text = lines({"op": "enqueue", "value": 5, "answer": answer}, {"op": "dequeue", "value": "q", "answer": 5})
        assert run(text, "--model", f"{__name__}:CountingQueue")[0] == code


@pytest.mark.parametrize(
    ("piece", "error", "why"),
    [
        (b"x", history_file.BadHistory, "neither like JSON nor like EDN"),
        (b"0 :invoke :read nil\n", history_file.BadHistory, "Jepsen's table"),
        (b"\0", BadText, "zero byte"),
    ],
)
def test_a_long_input_that_begins_like_no_history_is_not_read_to_its_end(piece, error, why):
    file = io.BytesIO(piece * ((4 << 20) // len(piece)))
    with pytest.raises(error, match=why):
        history_file.read_history_text(file)
    assert file.tell() <= 2 << 20


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
@pytest.mark.parametrize("start", [" ,{", "[", ";", "#", "^", "(", " "])
def test_a_history_may_be_one_long_line(start, encoding):
    text = start + " " * (1 << 20) + "é"
    assert history_file.read_history_text(io.BytesIO(text.encode(encoding))) == text


@pytest.mark.parametrize(
    "data", ['["é"]'.encode(), '["é"]'.encode("utf-8-sig"), gzip.compress('["é"]'.encode(), mtime=0)]
)
@pytest.mark.parametrize("cut", [1, 3])
def test_a_history_in_a_non_blocking_pipe_is_read_whole(data, cut):
    with hesitant_pipe(data[:cut], data[cut:]) as pipe:
        assert history_file.read_history_text(pipe) == '["é"]'


def test_a_history_in_another_encoding_is_refused_with_the_cure():
    code, output = run(RIGHT.encode("utf-16"), *REGISTER)
    assert code == 3 and "save it as UTF-8" in output
