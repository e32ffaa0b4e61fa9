"""Files and paths as people save and type them give what clean ones give."""

import errno
import io
import os
from pathlib import Path

import pytest

from shardkv.raftlog.net.address import parse_address_list
from shardkv.user_files import (
    MAX_TOML_NESTING,
    BadText,
    expand_user_path,
    open_private,
    parse_toml,
    read_text,
    text_lines,
    write_private,
)
from tests.support.pipes import hesitant_pipe


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
@pytest.mark.parametrize("end", ["\n", "\r\n", "\r"])
def test_every_way_to_save_a_text_gives_the_same(tmp_path, encoding, end):
    lines = ["a = 'ключ😀'", "", "b\u2028c"] * 6000  # some characters and line ends lie across two chunks
    (file := tmp_path / "text").write_bytes(end.join(lines).encode(encoding))
    assert read_text(file, 1 << 20) == "\n".join(lines)
    found = list(text_lines(io.BytesIO(file.read_bytes()), 1 << 20, 20, newline=""))
    assert found == [line + end for line in lines[:-1]] + lines[-1:]


@pytest.mark.parametrize(
    ("data", "told"),
    [
        (b"a\nb\xe4\n", "not UTF-8 text in line 2"),
        (b"a\r\nb\rc\xc3", "not UTF-8 text in line 3"),
        ("a\nb".encode("utf-16"), "not UTF-8 text in line 1: save it as UTF-8$"),
        ("a\nb".encode("utf-32"), "not UTF-8 text in line 1: save it as UTF-8$"),
        ("a\nb".encode("utf-16-le"), "line 1 has a zero byte: save it as UTF-8$"),
        (bytes(10), "line 1 has a zero byte"),
        (b"a\n" * 513, "larger than the limit of 1 KiB"),
        (b"a\n" + b"b" * 101, "line 2 is longer than 100"),
    ],
)
def test_what_is_no_such_text_is_refused_with_the_cause(data, told):
    with pytest.raises(BadText, match=told):
        list(text_lines(io.BytesIO(data), 1024, 100))


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16-be", "cp1252"])
def test_a_bad_byte_far_into_a_file_is_told_with_its_line(encoding):
    data = ("é\r\n" * 9000).encode(encoding) + b"\xdc\x81\x81"
    with pytest.raises(BadText, match=f"not {encoding} text in line 9001"):
        list(text_lines(io.BytesIO(data), 1 << 20, 100, encoding=encoding))


def test_a_non_blocking_pipe_is_read_whole_and_stays_open():
    with hesitant_pipe(b"a\r", b"\n\xc3", b"\xa9\nb") as pipe:
        assert list(text_lines(pipe, 100, 100)) == ["a\n", "é\n", "b"] and not pipe.closed


def test_a_large_file_is_refused_before_it_is_read(tmp_path):
    with (tmp_path / "large").open("w+b") as file:
        file.truncate(1 << 31)
        with pytest.raises(BadText, match="limit of 1 GiB"):
            next(text_lines(file, 1 << 30, 100))
        assert file.tell() == 0


@pytest.mark.parametrize("text", ["a = " + "[" * 5000, "a = " + "{a = " * 5000, "a." * 5000, "[" + '"a".' * 5000])
def test_deep_toml_is_refused(text):
    with pytest.raises(BadText, match=f"line 2 is nested deeper than the limit of {MAX_TOML_NESTING}"):
        parse_toml(f"b = 1\n{text}")


def test_signs_in_strings_and_comments_do_not_nest():
    signs = "[{." * 40
    text = f'# {signs}\na = \'{signs}\'\nb = "\\"{signs}"\nc = \'\'\'\n{signs}\'\'\'\nd = """\n{signs}"""\n'
    assert parse_toml(text + f"e = {[1.5] * 40}")["d"] == signs


def test_the_quotes_of_a_word_processor_are_named():
    with pytest.raises(BadText, match="left double quotation mark"):
        parse_toml("a = 1\nb = “text”\n")


def test_a_tilde_is_the_home_unless_an_earlier_release_has_taken_it_literally(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", str(home := tmp_path / "home"))
    assert expand_user_path("~/notes") == expand_user_path(Path("~/notes"), Path("base")) == home / "notes"
    assert expand_user_path("./~/notes") == Path("~/notes")
    (tmp_path / "~/notes").mkdir(parents=True)
    assert expand_user_path("~/notes") == tmp_path / "~/notes"
    (home / "notes").mkdir(parents=True)
    with pytest.raises(ValueError, match="both exist"):
        expand_user_path("~/notes")


@pytest.mark.parametrize("given", ["a:1,[::1]:2", " a:1 , [::1]:2,\r\n", ["a:1 ", "[::1]:2"], ("a:1,[::1]:2",)])
def test_addresses_as_people_type_them(given):
    assert parse_address_list(given) == ("a:1", "[::1]:2")


@pytest.mark.parametrize("given", ["", [], "a:1,,b:2", "a:1 b:2", "a:1;b:2", [1], 7, b"a:1"])
def test_what_is_no_list_of_addresses(given):
    with pytest.raises(ValueError):
        parse_address_list(given)


def test_a_page_is_private_before_its_first_byte_also_if_it_overwrites_a_file(tmp_path):
    (tmp_path / "old").write_text("an old page, which is longer")
    (tmp_path / "old").chmod(0o666)
    (tmp_path / "link").symlink_to("old")
    for name in ("new", "link"):
        with open_private(tmp_path / name) as file:
            assert (tmp_path / name).stat().st_mode & 0o777 == 0o600
            file.write("caf\xe9 \udcff")
        assert (tmp_path / name).read_bytes() == b"caf\xc3\xa9 \\udcff"


def test_a_page_may_go_to_a_pipe_which_keeps_its_mode(tmp_path):
    os.mkfifo(pipe := tmp_path / "pipe")
    pipe.chmod(0o666)
    with os.fdopen(os.open(pipe, os.O_RDONLY | os.O_NONBLOCK)) as source:
        write_private(pipe, "page")
        assert (source.read(), pipe.stat().st_mode & 0o777) == ("page", 0o666)


def test_a_page_does_not_go_into_the_file_of_another_user(tmp_path, monkeypatch):
    def refuse(handle, mode):
        raise PermissionError(errno.EPERM, "not permitted")

    monkeypatch.setattr(os, "fchmod", refuse)
    write_private(page := tmp_path / "page", "on a file system without modes")
    monkeypatch.setattr(os, "geteuid", lambda: page.stat().st_uid + 1)
    with pytest.raises(PermissionError, match="belongs to another user"):
        write_private(page, "values")
    assert page.read_text() == "on a file system without modes"
