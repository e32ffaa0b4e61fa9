"""Every command that needs an existing directory ends with one line if it gets a wrong one, and changes nothing."""

import os
import subprocess
import sys

import click
import pytest

from shardkv.tools.cli.main import cli
from tests.support.cli import ROOT
from tests.tools.cli.wrong_directories import calls, problems


def test_the_commands_are_found():
    names = {name.removeprefix("shardkv ") for name, _ in calls("place")}
    assert {
        "get",
        "down",
        "peer replace",
        "token add",
        "ctrl join",
        "inspect log",
        "inspect verify",
        "upgrade",
    } <= names


@pytest.mark.medium
@pytest.mark.parametrize("kind", ["missing", "foreign", "empty"])
def test_a_wrong_directory_is_one_line_and_no_change(kind, tmp_path):
    assert list(problems(tmp_path, kind)) == []


@pytest.mark.slow
def test_so_is_a_directory_without_permission(tmp_path):
    less = ["setpriv", "--bounding-set=-all", "--inh-caps=-all"] if os.geteuid() == 0 else []
    words = [*less, sys.executable, "-m", "tests.tools.cli.wrong_directories", tmp_path, "unreadable"]
    done = subprocess.run(words, cwd=ROOT, capture_output=True, text=True, check=False)
    assert (done.returncode, done.stdout, done.stderr) == (0, "", "")


def test_a_command_that_makes_the_directory_is_found(tmp_path, monkeypatch):
    down = cli.get_command(click.Context(cli), "down")
    monkeypatch.setattr(down, "callback", lambda folder, as_json: folder.mkdir())
    monkeypatch.setattr("tests.tools.cli.wrong_directories.commands", lambda: [("shardkv down", down)])
    (line,) = problems(tmp_path, "missing")
    assert "it changed files" in line
