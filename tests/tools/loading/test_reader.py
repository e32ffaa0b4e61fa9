"""Files as people save them load like clean ones, and a bad one is refused with its line."""

import io
import os
import tracemalloc

import pytest

from shardkv.tools.loading import duplicates, rows
from shardkv.tools.loading.csv_rows import Columns
from shardkv.tools.loading.reader import read_batches
from shardkv.user_files import BadText

CSV = 'key,value\n007,1.50\né,"a,;""b"""\n'
JSON = '{"key": "007", "value": "1.50"}\n{"value": "a,;\\"b\\"", "key_base64": "w6k=", "expires_ms": null}\n'


class Dripping(io.BytesIO):
    def read(self, size=-1):
        return super().read(1)


def pairs(stream, columns=("key", "value"), note=lambda text: None):
    return [row[1:3] for batch in read_batches(stream, Columns(*columns), note) for row in batch]


def checked(data: bytes) -> int:
    return duplicates.check_file(lambda: read_batches(io.BytesIO(data), Columns(), lambda text: None))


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
    for encoding in ("utf-8", "utf-8-sig", "utf-16", "utf-16-be"):
        for end in ("\n", "\r\n", "\r"):
            for kind in (io.BytesIO, Dripping):
                found = pairs(kind(text.replace("\n", end).encode(encoding)))
                assert found == [(b"007", b"1.50"), ("é".encode(), b'a,;"b"')]


def test_values_are_exact_and_what_is_ignored_is_named():
    notes = []
    data = 'Title\r\nid,text,ttl\r\na,"1\r\n2\n\n3",5\r\nb, \u2028 ,5\r\nc,,\r\n'.encode()
    found = pairs(io.BytesIO(data), ("ID", "text"), notes.append)
    assert found == [(b"a", b"1\r\n2\n\n3"), (b"b", " \u2028 ".encode()), (b"c", b"")]
    assert notes == ["line 1 is above the header, and is not loaded", "these columns are not loaded: ttl"]


def test_an_expiry_may_be_written_as_pandas_writes_it():
    for data in (b"key,value,expires_ms\na,,1893456000000.0", b'{"key":"a","value":"","expires_ms":1893456000000.0}'):
        (((*_, expires_ms),),) = read_batches(io.BytesIO(data), Columns(), pytest.fail)
        assert repr(expires_ms) == "1893456000000"


@pytest.mark.parametrize(("is_pipe", "end", "warnings"), [(True, b"", 1), (True, b"\n", 0), (False, b"", 0)])
def test_a_pipe_that_ends_within_a_row_gives_a_warning(is_pipe, end, warnings):
    notes, stream = [], Dripping(b"key,value\na,12" + end)
    stream.seekable = lambda: not is_pipe
    assert pairs(stream, note=notes.append) == [(b"a", b"12")] and len(notes) == warnings


def test_stray_quotes_that_join_rows_give_one_warning():
    notes = []
    assert len(pairs(io.BytesIO(b'key,value\na,"\nb,1\nc,"\nd,"\ne,"\n'), note=notes.append)) == 2
    assert notes == ["lines 2 to 4 are read as one row: check that its quotes are intended"]


def test_a_space_within_a_column_name_does_not_strip_the_values():
    assert pairs(io.BytesIO(b'key,"name, first"\na, b\n'), ("key", "name, first")) == [(b"a", b" b")]


def test_a_non_blocking_pipe_is_waited_for():
    class Late(io.FileIO):
        def read(self, size):
            if (data := super().read(size)) is None:
                os.write(theirs, b"key,value\na,1\n")
                os.close(theirs)
            return data

    ours, theirs = os.pipe()
    os.set_blocking(ours, False)
    with Late(ours) as stream:
        assert pairs(stream) == [(b"a", b"1")]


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
    monkeypatch.setattr(duplicates, "MEMORY_BYTES", 100)
    data = b"key,value\n" + b"".join(b"%d,v\n" % n for n in range(50))
    with pytest.raises(BadText, match="line 12 has the same key as line 11"):
        checked(data.partition(b"10,")[0] + b"9,w\n")
    for function in (hash, len):
        monkeypatch.setattr(duplicates, "hash", function, raising=False)
        assert checked(data) == 50
        with pytest.raises(BadText, match="line 52 has the same key as line 9"):
            checked(data + b"7,w\n")


def test_memory_does_not_follow_the_size_of_the_file(monkeypatch):
    monkeypatch.setattr(rows, "BATCH_BYTES", 200_000)
    data = b"key,value\n" + b"".join(b"%d,%s\n" % (n, b"v" * 10_000) for n in range(1000))
    tracemalloc.start()
    try:
        assert checked(data) == 1000 and tracemalloc.get_traced_memory()[1] < len(data) / 4
    finally:
        tracemalloc.stop()
