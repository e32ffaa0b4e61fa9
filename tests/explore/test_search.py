"""The search finds nothing in the core within the small bounds, and finds the bugs that are planted in it."""

from __future__ import annotations

import re
import subprocess
from pathlib import Path

import pytest

from tests.explore import bounds
from tests.explore.bugs import IN_CI, LONG, OWN
from tests.mutants.planting import changed
from tests.support.campaigns import CAMPAIGN

CHECKOUT = Path(__file__).resolve().parents[2]

pytestmark = [pytest.mark.pure, pytest.mark.slow, pytest.mark.virtual]


def search(arguments):
    done = subprocess.run(bounds.command(arguments), cwd=CHECKOUT, capture_output=True, text=True, check=False)
    assert "Traceback" not in done.stderr, done.stderr
    return done.returncode, done.stdout


def test_the_help_of_the_large_bounds_claims_no_search(capfd, monkeypatch):
    monkeypatch.chdir(CHECKOUT)
    assert bounds.main(["--help"]) == 0
    output = capfd.readouterr().out
    assert output.count("usage:") == 1
    assert "were exhausted" not in output


@pytest.mark.parametrize("small", bounds.SMALL)
def test_small_bounds_are_exhausted_without_a_finding(small):
    code, output = search(small)
    assert code == 0, output
    assert int(re.fullmatch(r"exhausted: ([\d,]+) states, .*\n", output)[1].replace(",", "")) > 300


@pytest.mark.parametrize("name", [*IN_CI, *(pytest.param(name, marks=CAMPAIGN) for name in LONG)])
def test_a_planted_bug_is_found(name):
    within, finding = (IN_CI | LONG)[name]
    code, output = search(f"{within} --mutant {name}")
    assert code == 1 and output.startswith(f"FOUND: {finding}"), output


def test_the_bugs_of_the_search_fit_the_code_as_it_is():
    for edit in (edit for mutant in OWN for edit in mutant.edits):
        text = (CHECKOUT / f"{edit.module.replace('.', '/')}.py").read_text(encoding="utf-8")
        assert changed(text, [edit]) != text


@pytest.mark.parametrize(
    ("within", "limit", "steps"),
    [
        ("-f 1 --only damage --voters 2", "damaged", ["peer 0/10 restarts with entry 1 damaged"]),
        (
            "-c 1 --only replace",
            "undecided",
            ["peer 0/10 is asked to replace peer 1, which is stopped, by incarnation 12"],
        ),
    ],
)
def test_a_stated_limit_is_real_and_is_told_in_the_fewest_steps(within, limit, steps):
    assert search(within)[0] == 0
    code, output = search(f"{within} --demand {limit}")
    assert code == 1 and output.startswith("FOUND: no leader is elected"), output
    assert re.findall(r"^ +\d+\. (.*)\.$", output, re.MULTILINE) == steps


@pytest.mark.parametrize("limit", ["--memory-mb", "--seconds"])
def test_a_search_that_is_stopped_does_not_pass(limit):
    code, output = search(f"-e 1 -w 1 {limit} 0")
    assert code == 3 and output.startswith(f"NOT exhausted, stopped by {limit}: "), output


@pytest.mark.parametrize(
    "within",
    [
        "",
        "-w 1 -c 1 --only upgrade",
        "-c 1 -f 1 --only replace",
        "-w 1 --only damage",
        "-w 1 --demand damaged --safety-only",
    ],
)
def test_bounds_that_search_less_than_they_say_do_not_pass(within):
    code, output = search(within)
    assert code == 2 and "exhausted" not in output, output


def test_a_search_without_assertions_does_not_pass(monkeypatch):
    monkeypatch.setenv("PYTHONOPTIMIZE", "1")
    assert search("-w 1") == (2, "")
