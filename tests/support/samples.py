"""Compare the sample output on a page with what the command really prints."""

from __future__ import annotations

import re

TEMPORARY_PATH = re.compile(r"(?<= )/\S+")
LIBRARY_LINE = re.compile(r"(?<=h11_impl\.py:)\d+")
CUT = re.compile(r"E? *\.\.\.")


def assert_is_excerpt(sample: str, output: str) -> None:
    """Assert that the sample's lines follow each other in the output. Only a line `...` may stand for lines between them."""
    lines = _stable(sample).splitlines()
    pattern = "".join(r"(?:.*\n)*?" if CUT.fullmatch(line) else re.escape(line) + r"\n" for line in lines)
    assert re.search(f"^{pattern}", _stable(output), re.MULTILINE), f"the page shows\n{sample}\nbut it is\n{output}"


def _stable(text: str) -> str:
    """Remove what depends on the machine, or on the installed release of uvicorn."""
    return LIBRARY_LINE.sub("N", TEMPORARY_PATH.sub("PATH", text))
