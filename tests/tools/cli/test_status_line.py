"""The line in which a command shows its progress on a terminal."""

import io
import sys

import pytest

from shardkv.tools.cli.common import open_status_line, print_progress

SHOW_CURSOR, HIDE_CURSOR, ERASE_LINE = "\x1b[?25h", "\x1b[?25l", "\x1b[2K"


@pytest.mark.parametrize("is_terminal", [True, False])
def test_it_fits_one_line_keeps_the_cursor_and_makes_way_for_a_message(monkeypatch, is_terminal):
    monkeypatch.setenv("TERM", "xterm")
    monkeypatch.setenv("COLUMNS", "20")
    monkeypatch.setattr(sys, "stderr", stream := io.StringIO())
    stream.isatty = lambda: is_terminal
    with open_status_line() as show:
        show("[bold] " + "word " * 20)
        first = stream.getvalue()
        assert sys.stderr is stream
        print_progress("a step")
        show("later")
    if not is_terminal:
        assert stream.getvalue() == ""
        return
    assert "[bold] word" in first and "\n" not in first and first.rindex(SHOW_CURSOR) > first.rfind(HIDE_CURSOR)
    before, _, after = stream.getvalue().partition("  a step\n")
    assert before.endswith(ERASE_LINE) and "later" in after and after.endswith(ERASE_LINE)
