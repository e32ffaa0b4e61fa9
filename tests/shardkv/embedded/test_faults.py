"""Four processes share a growing store under random `kill -9`, SIGSTOP and steps of the wall clock."""

import json
import subprocess
import sys
import time
from collections import Counter

import pytest
from click.testing import CliRunner

import shardkv
from shardkv.tools.cli.main import cli
from tests.support.pages import ROOT

SOAK = [pytest.param(seed, 150, marks=[pytest.mark.long, pytest.mark.system]) for seed in (2, 3, 4)]


@pytest.mark.slow
@pytest.mark.process
@pytest.mark.parametrize(("seed", "faults"), [(1, 18), *SOAK])
def test_the_history_is_linearizable_and_locks_exclude(tmp_path, seed, faults):
    command = [sys.executable, "-m", "tests.shardkv.embedded.sharer", tmp_path, str(seed), str(faults)]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True)
    notes = [json.loads(line) for log in tmp_path.glob("*.log") for line in log.read_text().split("\n")[:-1]]
    assert not [note for note in notes if "error" in note]
    assert done.returncode == 0 and "Traceback" not in done.stderr, done.stderr

    calls = list({note.pop("call"): note for note in notes if "call" in note}.values())
    with shardkv.open_sync(tmp_path / "store") as kv:
        written = [int(token) for token in kv.get("tokens").value.split()]
        assert all(len(kv.get(note["large"]).value) == 100_000 for note in notes if "large" in note)
        last = {"client": "last", "op": "get", "result": "ok", "start": time.monotonic(), "end": time.monotonic()}
        for key in ("k0", "k1", "k2"):
            calls.append(last | {"key": key, "value": kv.get(key).value.decode(), "now": kv.get(key).version})
    (tmp_path / "history.json").write_text(json.dumps(calls))
    for words in (["check", f"{tmp_path}/history.json"], ["inspect", "verify", f"{tmp_path}/store"]):
        checked = CliRunner().invoke(cli, words)
        assert checked.exit_code == 0, checked.output

    assert any(note.get("accepted") is False for note in notes), "no write with a lost lock was tried"
    assert written == sorted(written), "a write with a lost lock was accepted"
    assert Counter(note["token"] for note in notes if note.get("accepted")) <= Counter(written)
    sure = sorted((note for note in notes if note.get("is_sure")), key=lambda note: note["sure_at"])
    assert all(note.get("accepted", True) for note in sure), "a lock ended while its holder counted on it"
    tokens = [note["token"] for note in sure]
    assert tokens == sorted(tokens), "two processes held the lock at once"
    taken = [note["token"] for note in sure if "accepted" not in note]
    assert len(taken) == len(set(taken)) and len(written) >= faults
