"""What docs/operating/systems.md says of other systems, in a Python that lacks their missing names."""

import subprocess
import sys

import pytest

from shardkv.tools.cli.main import LINUX_ONLY_COMMANDS, LINUX_OR_MACOS_COMMANDS
from tests.support.pages import ROOT, Shell

pytestmark = pytest.mark.real_starts

ON_BSD = "and this system is freebsd14: the client, the embedded store and the commands that talk to a cluster run here"
USE = """
def use(kv):
    with kv, kv.lock("lock", ttl=30):
        version = kv.put("key", b"1", ttl=600)
        assert kv.get("key") == (b"1", version) and [row.key for row in kv.scan(prefix="key")] == [b"key"]
        print("works")

def cli(*words):
    from shardkv.tools.cli.main import cli
    from click.testing import CliRunner
    done = CliRunner().invoke(cli, words, catch_exceptions=False)
    print(done.exit_code, done.stderr.strip())
"""


def on(system, program, folder):
    """The lines that the program prints, and the last line of its error."""
    start = f"import sys; sys.path.append({str(ROOT)!r}); from tests.other_system import become; become({system!r})"
    text = f"{start}\nimport shardkv\n{USE}\n{program}"
    environment = Shell(folder).environment
    done = subprocess.run(
        [sys.executable, "-c", text], cwd=folder, env=environment, capture_output=True, text=True, timeout=120
    )
    return done.stdout.splitlines() + done.stderr.splitlines()[-1:]


@pytest.mark.medium
def test_a_folder_works_on_another_unix_and_what_needs_linux_says_so(tmp_path):
    names = LINUX_ONLY_COMMANDS + LINUX_OR_MACOS_COMMANDS
    program = f"use(shardkv.open_sync('notes'))\nfor name in {names}: cli(name)\nimport shardkv.testing"
    refusals = [f"3 shardkv: `shardkv {name}` needs Linux, {ON_BSD}" for name in LINUX_ONLY_COMMANDS]
    refusals += [f"3 shardkv: `shardkv {name}` needs Linux or macOS, {ON_BSD}" for name in LINUX_OR_MACOS_COMMANDS]
    last = "ImportError: shardkv's simulated worlds need Linux, macOS or WSL 2, and this system is freebsd14"
    assert on("freebsd14", program, tmp_path) == ["works", *refusals, last]


@pytest.mark.slow
@pytest.mark.process
def test_the_client_works_everywhere(tmp_path):
    shell = Shell(tmp_path)
    try:
        shell.run("shardkv up --detach --ctrl-peers 1 --groups 1 --replicas 1")
        client = "use(shardkv.connect_sync('shardkv-data'))\n"
        commands = (
            "get key",
            "status",
            "ctrl query",
            "token list",
            "check --help",
            "init --out new --ctrl 127.0.0.1:1 --group 127.0.0.1:2",
        )
        program = f"{client}for line in {commands}: cli(*line.split())\n"
        program += "import shardkv.disks\nshardkv.disks.open('shardkv-data').verdict()"
        first, *codes, last = on("freebsd14", program, tmp_path)
        assert (first, [line[:2] for line in codes]) == ("works", ["0 "] * len(commands))
        assert last.endswith(f"reading a peer's disk needs Linux or macOS, {ON_BSD}")
        assert on("win32", f"{client}cli('get', 'key')\nshardkv.open_sync('notes')", tmp_path) == [
            "works",
            "3 shardkv: `shardkv get` needs Linux or macOS, and this system is win32: only the Python client runs here, "
            "so use WSL 2",
            "ImportError: a database of shardkv needs Linux or another Unix, and this system is win32",
        ]
    finally:
        shell.end()
