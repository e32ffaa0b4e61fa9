"""Files as people save them load like clean ones, and a bad one is refused with its line."""

import gzip
import io
import re
import tracemalloc

import pytest

from shardkv.tools.loading import duplicates, rows
from shardkv.tools.loading.csv_rows import KeyValueColumnNames
from shardkv.tools.loading.reader import read_batches
from shardkv.tools.loading.rows import InputWarnings
from shardkv.user_files import BadText
from tests.support.pipes import hesitant_pipe

CSV = 'key,value\n007,1.50\né,"a,;""b"""\n'
JSON = '{"key": "007", "value": "1.50"}\n{"value": "a,;\\"b\\"", "key_base64": "w6k=", "expires_ms": null}\n'


class Dripping(io.BytesIO):
    def read(self, size=-1):
        return super().read(1)


def read(data, columns=("key", "value"), **options):
    """The keys and values, and the warnings."""
    notes, stream = InputWarnings(), io.BytesIO(data) if isinstance(data, bytes) else data
    batches = read_batches(stream, KeyValueColumnNames(*columns), notes, **options)
    return [row[1:3] for batch in batches for row in batch], notes.take()


def pairs(*arguments, **options):
    return read(*arguments, **options)[0]


def checked(data: bytes) -> int:
    return duplicates.validate_and_count_rows(
        lambda: read_batches(io.BytesIO(data), KeyValueColumnNames(), InputWarnings())
    )


@pytest.mark.parametrize(
    "text",
    [
        JSON,
        f"\n{JSON}\n \n\x1a",
        CSV,
        CSV.rstrip(),
        CSV.rstrip() + "\x1a",
        f"Prices,\n,\n{CSV},\n\n",
        'sep=;\nKey;VALUE;\n007;1.50;\né;"a,;""b""";\n',
        '\tvalue\tkey\tnote\n0\t1.50\t007\t\n1\ta,;"b"\té\tx\n',
        '"key", "value"\n007, 1.50\né, "a,;""b"""\n',
        'key_base64|value\nMDA3|1.50\nw6k=|a,;"b"\n',
    ],
)
def test_every_spelling_gives_the_same_rows(text):
    for encoding, named in (("utf-8", None), ("utf-8-sig", None), ("utf-8-sig", "utf8"), ("utf-16", "utf-16")):
        for end in ("\n", "\r\n", "\r"):
            for kind in (io.BytesIO, Dripping):
                found = pairs(kind(text.replace("\n", end).encode(encoding)), encoding=named)
                assert found == [(b"007", b"1.50"), ("é".encode(), b'a,;"b"')]


def test_values_are_exact_and_what_is_ignored_is_named():
    data = 'Title\r\nid,text,ttl\r\na,"1\r\n2\n\n3",5\r\nb, \u2028 ,5\r\nc,,\r\n'.encode()
    found, notes = read(data, ("ID", "text"))
    assert found == [(b"a", b"1\r\n2\n\n3"), (b"b", " \u2028 ".encode()), (b"c", b"")]
    assert notes == [
        "line 1: text above the header is not loaded",
        "line 2: these columns are not loaded: ttl; see --key-column and --value-column",
    ]


def test_an_expiry_may_be_written_as_pandas_writes_it():
    for data in (b"key,value,expires_ms\na,,1893456000000.0", b'{"key":"a","value":"","expires_ms":1893456000000.0}'):
        (((*_, expires_ms, _),),) = read_batches(io.BytesIO(data), KeyValueColumnNames(), InputWarnings())
        assert repr(expires_ms) == "1893456000000"


@pytest.mark.parametrize("name", [b"Expires Ms", b"expires-ms", b"expiresMs"])
def test_the_expiry_is_not_lost_if_its_column_is_spelled_in_another_way(name):
    ((row,),) = read_batches(io.BytesIO(b"key,value,%s\na,,5\n" % name), KeyValueColumnNames(), InputWarnings())
    assert row[3] == 5


@pytest.mark.parametrize(("is_pipe", "end", "warnings"), [(True, b"", 1), (True, b"\n", 0), (False, b"", 0)])
def test_a_pipe_that_ends_within_a_row_gives_a_warning(is_pipe, end, warnings):
    stream = Dripping(b"key,value\na,12" + end)
    stream.seekable = lambda: not is_pipe
    found, notes = read(stream)
    assert found == [(b"a", b"12")] and len(notes) == warnings


@pytest.mark.parametrize(
    ("data", "doubt", "as_csv", "as_plain"),
    [
        (b'key|value\na|1\nb|"x"\n', "line 3: the quotes may be data", [b"1", b"x"], [b"1", b'"x"']),
        (b'key|value\na|"x|y"\n', "line 2: the quotes may be data", [b"x|y"], [b'"x|y"']),
        (b'key\tvalue\n"a"\t1\n', "line 2: the quotes may be data", [b"1"], [b"1"]),
        (b'key\tvalue\r\na\t"5"""\r\n', "line 2: the quotes may be data", [b'5"'], [b'"5"""']),
        (b'key,value\na,"x"\nb,5"\n', "line 3: .* in line 2 .* in line 3", [b"x", b'5"'], [b'"x"', b'5"']),
        (b'key;value\na;5"\nb;"x"\n', "line 3: .* in line 3 .* in line 2", [b'5"', b"x"], [b'5"', b'"x"']),
        (b'key,value\na,"\nb,1\nc,"\n', "line 2: quotes join 3 lines", [b"\nb,1\nc,"], [b'"', b"1", b'"']),
        (b'key,value\na,"\n\nc,"\n', "line 2: quotes join 3 lines", [b"\n\nc,"], [b'"', b'"']),
        (b"key\tvalue\na\t\\N\n", "line 2: a backslash", [b"\\N"], [b"\\N"]),
        (b"key|value\na|c:\\new\n", "line 2: a backslash", [b"c:\\new"], [b"c:\\new"]),
        (b"key|value\na|1|\n", "line 2: the '.' at the end", [b"1"], [b"1|"]),
        (b"key|value\na|1\r\n", "line 2: the carriage return", [b"1"], [b"1\r"]),
    ],
)
def test_a_row_that_can_be_read_in_two_ways_needs_the_option(data, doubt, as_csv, as_plain):
    with pytest.raises(BadText, match=f"^{doubt}.* --quoting csv .* --quoting none .* --quoting backslash"):
        read(data)
    assert [value for _, value in pairs(data, quoting="csv")] == as_csv
    assert [value for _, value in pairs(data, quoting="none")] == as_plain


@pytest.mark.parametrize(
    "value", ["1 Main St, Flat 2,\nSpringfield", '{\n "a": [1, 2, 3],\n "b": 2\n}', "a\n\nb, c, d\n"]
)
def test_a_value_of_several_lines_that_cannot_be_rows_needs_no_option(value):
    data = 'key,value\na,"{}"\n'.format(value.replace('"', '""'))
    assert read(data.encode()) == ([(b"a", value.encode())], [])


@pytest.mark.parametrize("data", [b"key,value\na,\\N\n", b"key;value\r\na;\\N\r\n", b'"key","value"\n"\\N",\\N'])
def test_what_may_be_null_needs_the_option(data):
    with pytest.raises(BadText, match=r"^line 2: \\N may be text or NULL: .*--quoting csv .* --quoting backslash"):
        read(data)
    assert [value for _, value in pairs(data, quoting="csv")] == [b"\\N"]
    assert [value for _, value in pairs(data, quoting="backslash")] == [b""]


def test_what_cannot_be_a_null_value_needs_no_option():
    data = b'key,value,note\na,"\\N",\\N\nb,c:\\New,\nc,"\\N\r\n""\\N""",\r\n'
    assert pairs(data) == [(b"a", b"\\N"), (b"b", b"c:\\New"), (b"c", b'\\N\r\n"\\N"')]


def test_quotes_in_a_column_that_is_not_loaded_need_no_option():
    assert pairs(b'key|value|note\na|1|"x|y"\n') == [(b"a", b"1")]


EXPORTED = [b'{"width": 80}', b'"dark"', b'"open', b"c:\\new\\", b" x ", b"", b"a\rb", b"\\N", b"a,b"]


@pytest.mark.parametrize("delimiter", [b"|", b"\t", b"; "])
def test_an_export_without_quoting_is_loaded_exactly(delimiter):
    given = [(b'"%d"' % n, value) for n, value in enumerate(EXPORTED)]
    data = b"".join(delimiter.join(row) + b"\n" for row in [(b"key", b"value"), *given])
    expected = [(key, delimiter[1:] + value) for key, value in given]
    assert read(data, quoting="none") == read(Dripping(data[:-1]), quoting="none") == (expected, [])


def test_backslash_escapes_are_decoded():
    data = b'key\tvalue\na\\\\\t"\\t\\n\\r\\0\\b\\f\\v\\\\n\\\\N"\nb\t1\\\t2\\\n3\r4\nc\t\\r'
    expected = [(b"a\\", b'"\t\n\r\0\b\f\v\\n\\N"'), (b"b", b"1\t2\n3\r4"), (b"c", b"\r")]
    assert read(data, quoting="backslash") == (expected, [])


@pytest.mark.parametrize(
    ("data", "quoting", "values", "warning"),
    [
        (b'key,value\na,"x"\nb,"5"" disk"\n', None, [b"x", b'5" disk'], ""),
        (b'key|value\na|5" disk\n', None, [b'5" disk'], ""),
        (b'"key"|"value"\na|"x\\n"\n', None, [b"x\\n"], ""),
        (b'key|value\na|"x\\n"\r\n\n', "csv", [b"x\\n"], ""),
        (b"key\tvalue\na\t\\N\n", "backslash", [b""], "line 2: NULL"),
        (b"key,value\na,1,\n", None, [b"1"], "line 2: blank fields .* --quoting none"),
        (b"key|value|\na|1|\n", None, [b"1"], ""),
        (b"value|key\n1|a|\n", None, [b"1"], "line 2: blank fields .* quote a field that contains '.'$"),
        (b"key|value\na|1\n(1 row)\n", None, [b"1"], "line 3: psql's count"),
        (b'key, value\na,"1, 2"\n', None, [b"1, 2"], ""),
        (b"key|value\na|1|\nb|2|3\n", "none", [b"1|", b"2|3"], "line 2 and 1 more: the first '.' ends the key"),
        (b"key|value\na|1\r\n", "none", [b"1\r"], "line 2: the carriage return"),
        (b"key|value\r\na|1\r\nb|2\n", "none", [b"1", b"2"], ""),
        (b"key|value\na|1\n\nb|2\n", None, [b"1", b"2"], "line 3: an empty row"),
        (b"key|value\na|1\n\nb|2\n", "none", [b"1", b"2"], "line 3: an empty row"),
        (b"key|value\na|1\n(1 row)\n", "none", [b"1"], "line 3: psql's count"),
        (b"key, value\na,  1\nb,2\n", None, [b"1", b"2"], "line 2: spaces .* --quoting none"),
        (b",key,value\n,a,1\n7,b,2\n", None, [b"1", b"2"], "line 3: a column without a name"),
        (b"key,value\na,1\x1a", None, [b"1"], "line 2: the Ctrl-Z"),
        (b"a\nb\nc\nkey,value\na,1\n", None, [b"1"], "line 1 and 2 more: text above"),
        (b"key,value_base64\na,MQ==\n", None, [b"1"], ""),
    ],
)
def test_what_is_dropped_gives_one_warning(data, quoting, values, warning):
    found, notes = read(data, quoting=quoting)
    assert [value for _, value in found] == values
    assert len(notes) == bool(warning) and re.match(warning, "".join(notes)), notes


@pytest.mark.parametrize("name", ["logo", "logo_base64"])
def test_a_column_that_is_decoded_because_of_its_name_gives_a_warning(name):
    found, (note,) = read(b"key,logo_base64\na,MQ==\n", ("key", name))
    assert found == [(b"a", b"1")] and "'logo_base64' is decoded" in note


def test_a_line_break_in_a_header_cell_names_the_option_that_reads_it():
    data = b'key,value,"note\nsay x,y,z"\na,1,\n'
    found, (note,) = read(data, quoting="csv")
    assert found == [(b"a", b"1")] and "not loaded: note say x,y,z;" in note
    for text in (data, b'key,value,"note\n(short)"\na,1,\n', b'id,"note\n(short)",key,value\n,,a,1\n'):
        with pytest.raises(BadText, match="--quoting csv"):
            read(text)
        assert pairs(text, quoting="csv") == [(b"a", b"1")]


@pytest.mark.parametrize(
    ("encoding", "text"),
    [("windows-1252", "€ é…"), ("shift_jis", "ポ表"), ("utf-16-be", "😀"), ("cp037", "é"), ("utf-8-sig", "é")],
)
def test_another_encoding_is_loaded_with_the_option(encoding, text):
    data = f"key|value\r\n{text}|{text}\r\n".encode(encoding)
    assert read(Dripping(data), encoding=encoding) == ([(text.encode(), text.encode())], [])


@pytest.mark.parametrize(
    ("data", "options", "message"),
    [
        (CSV.encode("cp1252"), {}, "line 3: .* --encoding windows-1252"),
        (CSV.encode("utf-16"), {}, "line 1: .* --encoding utf-16"),
        (JSON.encode("utf-16-be"), {}, "line 1 has a zero byte: .* --encoding utf-16"),
        (CSV.encode("utf-16"), {"encoding": "cp1252"}, "line 1 has a zero byte: check --encoding"),
        (CSV.encode(), {"encoding": "utf-16"}, "not utf-16 text in line 1"),
        ("key,value\na,\0\n".encode("utf-16"), {"encoding": "utf-16"}, "line 2 has a zero byte"),
        (b"key,value\na,+2AA-\n", {"encoding": "utf-7"}, "line 2: .* not valid Unicode"),
        (b"key,\\x\n", {"encoding": "unicode_escape"}, "not unicode_escape text in line 1"),
        (b'key,value\na,"1,\n2,3"\n', {}, "csv for [^;]* sqlite3 -csv .*; --quoting none for sqlite3 without -csv"),
        (b"key|value\np|x\\|y\\nz\n", {}, "line 2: 3 fields.* --quoting backslash"),
        (b"value|key\nx\\|y|p\n", {}, "line 2: 3 fields.* --quoting backslash"),
        (b'key|value\np|"x" y\\nz\n', {}, "line 2: unbalanced .* --quoting backslash"),
        (",key,value\n0,b,é\n".encode("utf-8-sig"), {"encoding": "windows-1252"}, "line 1 .*: omit --encoding$"),
        ("id,key,value\n0,b,é\n".encode("utf-8-sig"), {"encoding": "gbk"}, "line 1 .*: omit --encoding$"),
        (CSV.encode("utf-16"), {}, "line 1: .* --encoding utf-16 --quoting csv for Excel's Unicode text"),
        (CSV.encode("latin-1"), {"encoding": "utf8"}, "line 3: .* --encoding windows-1252"),
        (CSV.encode(), {"encoding": "ascii"}, "line 3: check --encoding$"),
        (CSV.encode("utf-16-be"), {"encoding": "UTF16"}, "line 1: .* utf-16-le or utf-16-be"),
        (gzip.compress(CSV.encode(), mtime=0), {}, "line 1: unpack it"),
        (b"value|key\nx|y|a\n", {}, "line 2: .* quote a field that contains '.'$"),
        (b"key,value\na,\x81\n", {"encoding": "cp1252"}, "not cp1252 text in line 2"),
        (JSON.encode(), {"quoting": "none"}, "only for CSV"),
        (b'key|value\na|"x" y\n', {}, "line 2: .* --quoting none"),
        (b"key|value\na|x|y\n", {}, "line 2: .* --quoting none"),
        (b"key|value\na|x\ny\n", {"quoting": "none"}, "line 3: .* line break"),
        (b"value|key\nx||a\n", {"quoting": "none"}, "line 2: "),
        (b"key|value\na|x|\n", {"quoting": "backslash"}, "line 2: 3 fields"),
        (b"key|value\na|c:\\data\n", {"quoting": "backslash"}, "line 2: .* --quoting none"),
        (b"key|value\na|x\\\n", {"quoting": "backslash"}, "line 2: the row is incomplete"),
    ],
)
def test_an_error_says_how_to_read_the_file(data, options, message):
    with pytest.raises(BadText, match=message):
        read(data, **options)


def test_a_space_within_a_column_name_does_not_strip_the_values():
    assert pairs(io.BytesIO(b'key,"name, first"\na, b\n'), ("key", "name, first")) == [(b"a", b" b")]


def test_a_non_blocking_pipe_is_waited_for():
    with hesitant_pipe(b"key,value\na,1", b"2\n", b"b,3\n") as stream:
        assert pairs(stream) == [(b"a", b"12"), (b"b", b"3")]


BAD = {
    "line 1: remove the lines": f"```csv\n{CSV}```",
    "line 3: invalid JSON .Expecting value": JSON + "done",
    "line 1 is neither": "a,1\nb,2\n",
    "line 1 may be data": "a,1\n" + CSV,
    "line 1: the header has 2 columns": "key,value,value_base64\n",
    "line 6: 3 fields": CSV + 'a,"1\n2"\nb,1,5\n',
    "line 4: the row has only 1": CSV + "a\n",
    "line 4: the key is empty": CSV + ",1\n",
    "line 4: the key begins or ends": CSV + "a\xa0,1\n",
    "line 4: the header is repeated": CSV * 2,
    "line 4: the key begins with a byte order mark": f"\ufeff{CSV}" * 2,
    "line 3: the header is repeated": '\ufeff"value","key"\n1,a\n' * 2,
    "line 4: unbalanced quotes": CSV + 'a,"1\nb,2\n',
    "line 4: the key has 402 bytes": CSV + "é" * 201 + ",1",
    "line 4: the value has": CSV + "a," + "v" * ((1 << 20) + 1),
    "line 4 has the same key as line 2": CSV + "007,2\n",
    "not UTF-8 text in line 4": (CSV + "a,\udce9\n").replace("\n", "\r"),
    "line 2: expires_ms must be": "key,value,expires_ms\na,1,1.8E+12\n",
    "line 2: expires_ms .* not .see line 9": "key,value,expires_ms\na,1,see line 9\n",
    "line 2: expires_ms 1800000000 looks like seconds": "key,value,expires_ms\na,1,1800000000\n",
    "line 1: a JSON array": '[{"key": "a", "value": "1"}]',
    "line 3: each line must be one object": JSON + '[["key", "a"], ["value", "1"]]',
    "line 3: invalid JSON .Unterminated": JSON + '{"key": "a", "value": "1',
    "line 3: invalid JSON .Extra": JSON + '{"key": "a", "value": "1"}' * 2,
    "line 3: value must be a JSON string": JSON + '{"key": "a", "value": 1}',
    "line 3: the object has the same field": JSON + '{"key": "a", "key": "b", "value": "1"}',
    "line 3: unknown field 'ttl'": JSON + '{"key": "a", "ttl": 5, "value": "1"}',
    "line 3: the row has both": JSON + '{"key": "a", "value": "", "value_base64": ""}',
    "line 3: the row has no key": JSON + "{}",
    "line 3: value_base64 is not valid": JSON + '{"key": "a", "value_base64": "a b"}',
    "line 3: value is not valid Unicode": JSON + '{"key": "a", "value": "\\ud800"}',
    "line 3: expires_ms is no time": JSON + '{"key": "a", "value": "", "expires_ms": 0}',
}


@pytest.mark.parametrize("message", BAD)
def test_bad_input_is_refused_with_its_line(message):
    with pytest.raises(BadText, match=f"^{message}"):
        checked(BAD[message].encode(errors="surrogateescape"))


def test_a_repeated_key_is_found_across_batches_and_equal_hashes_are_no_error(monkeypatch):
    monkeypatch.setattr(rows, "BATCH_ROWS", 10)
    monkeypatch.setattr(duplicates, "MAX_HASHES_IN_MEMORY_BYTES", 100)
    data = b"key,value\n" + b"".join(b"%d,v\n" % n for n in range(50))
    with pytest.raises(BadText, match="line 12 has the same key as line 11"):
        checked(data.partition(b"10,")[0] + b"9,w\n")
    for function in (hash, len):
        monkeypatch.setattr(duplicates, "hash", function, raising=False)
        assert checked(data) == 50
        with pytest.raises(BadText, match="line 52 has the same key as line 9"):
            checked(data + b"7,w\n")


@pytest.mark.medium
def test_memory_does_not_follow_the_size_of_the_file(monkeypatch):
    monkeypatch.setattr(rows, "BATCH_BYTES", 200_000)
    data = b"key,value\n" + b"".join(b"%d,%s\n" % (n, b"v" * 10_000) for n in range(1000))
    tracemalloc.start()
    try:
        assert checked(data) == 1000 and tracemalloc.get_traced_memory()[1] < len(data) / 4
    finally:
        tracemalloc.stop()
