"""A real shell reads from our commands exactly the words that were meant."""

import os
import subprocess
from pathlib import Path
from random import Random

import pytest

from shardkv.shell import command, wrap_paragraph

PIECES = [*(bytes([byte]) for byte in range(1, 256)), *(one.encode() for one in "é\u00a0\u2028\u202e")]
ODD = [b" ", b"  ", b"'", b'"', b"\\", b"\n", b"`", b"$HOME", b"%s", b"-", b"~", b"*", b"{a,b}", b"7", b"\xff", b"!!"]


@pytest.mark.medium
@pytest.mark.parametrize("shell", ["sh", "bash"])
def test_a_shell_reads_any_bytes_back(shell: str, tmp_path: Path) -> None:
    rng = Random(0)
    words = [b"", *PIECES, *(b"".join(rng.choices(ODD, k=4)) for _ in range(200))]
    words = [word for word in words if shell == "bash" or not word.endswith(b"\n")]
    line = command(r"printf '%s\0'", *words)
    assert line.isprintable()
    assert "`" not in line
    assert line == " ".join(line.split())
    (tmp_path / "found by a star").touch()
    printed = subprocess.run([shell, "-c", line], cwd=tmp_path, capture_output=True, check=True).stdout
    assert printed.split(b"\0") == [b"--", *words, b""]


def test_plain_words_stay_plain() -> None:
    line = command("shardkv recover", 2, to=0, from_=[Path("a/b"), Path("c d")], accept_loss=True, yes=False, dir=None)
    assert line == "shardkv recover 2 --to 0 --from a/b --from 'c d' --accept-loss"


def test_no_argument_is_taken_for_an_option() -> None:
    assert command("shardkv inspect", Path("-x"), Path("~"), key="-k") == "shardkv inspect ./-x './~' --key=-k"
    assert command("shardkv get", b"-k", dir=Path("-x")) == "shardkv get --dir ./-x -- -k"


def test_a_path_that_is_not_utf_8_keeps_its_bytes() -> None:
    assert command("ls", Path(os.fsdecode(b"caf\xe9"))) == "ls \"$(printf 'caf\\351')\""


def test_a_paragraph_is_never_broken_inside_a_command() -> None:
    text = "a`b is down: start it (`shardkv serve 'a long name.toml'`), and wait"
    assert wrap_paragraph(text, 20, rest="  ") == [
        "a`b is down: start",
        "  it",
        "  (`shardkv serve 'a long name.toml'`),",
        "  and wait",
    ]
