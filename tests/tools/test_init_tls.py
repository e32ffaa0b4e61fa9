"""What `shardkv init --tls` and `--insecure` mean for new tokens and for callers, with a real controller."""

from __future__ import annotations

import socket
import ssl
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from shardkv.tools.cli.main import cli
from shardkv.tools.processes import child_environment, free_ports, serve_command

pytestmark = pytest.mark.process


def command(*words: str | Path, token: str | None = None) -> Result:
    return CliRunner().invoke(cli, [*map(str, words)], env={"SHARDKV_TOKEN": token})


@contextmanager
def controller(folder: Path, *options: str) -> Iterator[int]:
    """Make a cluster and start its controller. Yields the port."""
    port, other = free_ports(2)
    made = command("init", *options, "--out", folder, "--ctrl", f"127.0.0.1:{port}", "--group", f"127.0.0.1:{other}")
    assert made.exit_code == 0, made.output
    words = [*serve_command(folder / "server-0-0.toml"), "--new"]
    with subprocess.Popen(words, stdout=subprocess.DEVNULL, env=child_environment()) as process:
        try:
            yield port
        finally:
            process.kill()


def tls_version(port: int, highest: ssl.TLSVersion) -> str | None:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode, context.maximum_version = False, ssl.CERT_NONE, highest
    with socket.create_connection(("127.0.0.1", port), 30) as raw, context.wrap_socket(raw) as stream:
        return stream.version()


def test_a_cluster_with_tls_makes_tokens_for_tls_and_takes_nothing_less(tmp_path: Path) -> None:
    with controller(tmp_path, "--tls") as port:
        token = command("token", "add", "ops", "--role", "admin", "--dir", tmp_path, "--deadline", "60").stdout
        assert token.startswith("tls:")
        assert "ops  admin" in command("token", "list", "--dir", tmp_path, token=token).stdout
        plain = command("token", "list", "--dir", tmp_path, token=token.removeprefix("tls:"))
        assert plain.exit_code != 0 and "put `tls:` before the token" in plain.stderr
        with pytest.raises((ssl.SSLError, ConnectionResetError)):
            tls_version(port, ssl.TLSVersion.TLSv1_2)
        assert tls_version(port, ssl.TLSVersion.TLSv1_3) == "TLSv1.3"


def test_an_insecure_cluster_makes_insecure_tokens(tmp_path: Path) -> None:
    with controller(tmp_path, "--insecure"):
        assert command("token", "add", "shop", "--dir", tmp_path, "--deadline", "60").stdout.startswith("insecure:")
