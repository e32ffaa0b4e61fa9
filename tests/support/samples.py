"""Compare the sample output on a page with what the command really prints."""

from __future__ import annotations

import re

MACHINE = re.compile(r"(?<= )/\S+|(?<=h11_impl\.py:)\d+")
"""Absolute paths, and line numbers in the installed release of uvicorn."""
CODE = re.compile(rf"{MACHINE.pattern}|\b[0-9a-f]{{6,}}\b|\.\d{{3}}\b")
"""Also hashes and milliseconds, which any change of the code changes in a simulated run."""
_COUNTED = (
    r" (?:of \d+ peer|peer|controller|shard|key|disk|restarts|more failure|are served|committed write|fault|passed)"
)
_NOT_NAMED = r'(?<!configuration )(?<!version[ =])(?<!"version": )'
RUN = re.compile(rf"{CODE.pattern}|(?<!\d){_NOT_NAMED}\d++(?!{_COUNTED})")
"""Also the numbers that differ from run to run with real peers: all but configurations, versions and counts."""

CUT_LINES = re.compile(r"E? *\.\.\.")


def assert_is_excerpt(sample: str, output: str, varies: re.Pattern[str] = MACHINE) -> None:
    """Assert that the sample's lines follow each other in the output, apart from what `varies`.

    A line `...` stands for any lines, and `...` within a line for any text in that line.
    """
    stable_output = _mask_varying(output, varies)
    pattern = "^"
    for line in sample.splitlines():
        if CUT_LINES.fullmatch(line):
            pattern += r"(?:.*\n)*?"
        else:
            pattern += ".*".join(map(re.escape, _mask_varying(line + "\n", varies).split("...")))
        assert re.search(pattern, stable_output, re.MULTILINE), (
            f"the page differs at {line!r}. It shows\n{sample}\nbut the output is\n{output}"
        )


def _mask_varying(text: str, varies: re.Pattern[str]) -> str:
    lines = varies.sub("*", text).splitlines()
    if varies is not MACHINE:  # the widths of columns follow their values
        lines = [" ".join(line.split()) for line in lines]
    return "".join(f"{line}\n" for line in lines)
