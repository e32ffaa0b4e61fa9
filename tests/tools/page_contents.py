"""What a reader sees on one of our pages."""

from __future__ import annotations

import re
from html.parser import HTMLParser
from typing import NamedTuple

VOID = ("meta", "input")


class DrawnSpan(NamedTuple):
    """One span: its lane, its look and what it says."""

    lane: str
    look: str
    text: str


class PageContents(HTMLParser):
    """The lanes, spans and words of a page. Reading it checks that every tag is closed and that nothing is loaded."""

    def __init__(self, page: str) -> None:
        super().__init__()
        self.lanes: list[str] = []
        self.spans: list[DrawnSpan] = []
        self.words = ""
        self._open: list[str] = []
        self.feed(page)
        assert not self._open
        assert not re.search(r"https?:|//[a-z]|\bsrc=|\bhref=|@import|url\(", page)

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        found = dict(attrs)
        if tag not in VOID:
            self._open.append(tag)
        if tag == "b":
            self.lanes.append("")
        if tag == "i" and "title" in found:
            self.spans.append(DrawnSpan(self.lanes[-1], (found["class"] or "").split()[0], found["title"] or ""))

    def handle_startendtag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        pass

    def handle_endtag(self, tag: str) -> None:
        assert self._open.pop() == tag

    def handle_data(self, data: str) -> None:
        if self._open and self._open[-1] == "b":
            self.lanes[-1] += data
        if "style" not in self._open and "script" not in self._open:
            self.words += data
