"""What `shardkv init --tls` and `--insecure` mean for new tokens and for callers, with a real controller."""

from __future__ import annotations

import json
import socket
import ssl
import subprocess
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from functools import partial
from operator import eq
from pathlib import Path
from typing import Any

import pytest

import shardkv
from shardkv.client.api import _resolve_cluster, find_token
from shardkv.raftlog.net.access import Token
from shardkv.tools.cli.common import resolve_addresses_and_token
from shardkv.tools.cluster.files.settings import generate_certificate_files, need_manifest, read_settings
from shardkv.tools.cluster.processes import serve_command
from tests.raftlog.net.worlds import signed
from tests.support.cluster_files import run_command, running_controller

pytestmark = pytest.mark.process


def tls_version(port: int, highest: ssl.TLSVersion) -> str | None:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode, context.maximum_version = False, ssl.CERT_NONE, highest
    with socket.create_connection(("127.0.0.1", port), 30) as raw, context.wrap_socket(raw) as stream:
        return stream.version()


@pytest.mark.slow
def test_a_cluster_with_tls_makes_tokens_for_tls_and_takes_nothing_less(tmp_path: Path) -> None:
    with running_controller(tmp_path, "--tls") as port:
        token = run_command("token", "add", "ops", "--role", "admin", "--dir", tmp_path, "--deadline", "60").stdout
        assert token.startswith("tls:")
        assert "ops  admin" in run_command("token", "list", "--dir", tmp_path, token=token).stdout
        plain = run_command("token", "list", "--dir", tmp_path, token=token.removeprefix("tls:"))
        assert plain.exit_code != 0 and "put `tls:` before the token" in plain.stderr
        with pytest.raises((ssl.SSLError, ConnectionResetError)):
            tls_version(port, ssl.TLSVersion.TLSv1_2)
        assert tls_version(port, ssl.TLSVersion.TLSv1_3) == "TLSv1.3"


@pytest.mark.slow
def test_status_warns_before_a_certificate_expires_and_callers_check_the_authority(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def status_once(key: str, wanted: Callable[[Any], bool]) -> str:
        """What people see, once the peer says this about its certificate."""
        for _ in range(1000):
            row = json.loads(run_command("status", "--json", "--dir", tmp_path).stdout.splitlines()[0])
            text = " ".join(run_command("status", "--dir", tmp_path).stdout.split())
            if "port" in row and wanted(row["port"]["certificate"][key]) and "server-0-0 running" in text:
                return text
        raise AssertionError(row)

    monkeypatch.delenv("SHARDKV_TOKEN", raising=False)
    with running_controller(tmp_path, "--tls") as port:
        assert run_command("token", "list", "--dir", tmp_path, "--deadline", "60").exit_code == 0
        for days in (31, 29):
            expires = datetime.now(UTC) + timedelta(days=days)
            signed(tmp_path, "server-0-0", expires)
            text = status_once("expires_s", partial(eq, int(expires.timestamp())))
            assert (f"server-0-0.crt expires on {expires:%Y-%m-%d %H:%M} UTC" in text) is (days < 30)
        (tmp_path / "server-0-0.key").write_text("half a file")
        assert "it still uses its old certificate" in status_once("problem", bool)

        other = tmp_path / "other.crt"
        other.write_text(generate_certificate_files([])["ca.crt"])
        token = (tmp_path / "admin.token").read_text()
        kv = shardkv.connect_sync(f"127.0.0.1:{port}", token=token, ca=other, deadline_s=1.5)
        with kv, pytest.raises(shardkv.Unavailable, match="certificate is not accepted"):
            kv.get("key")
        with pytest.raises(ValueError, match="has no certificate"):
            shardkv.connect_sync(tmp_path, ca=tmp_path / "admin.token")
        other.replace(tmp_path / "ca.crt")
        assert "certificate is not accepted" in run_command("status", "--dir", tmp_path).stderr
        down = run_command("down", "--dir", tmp_path)
        assert down.exit_code == 3 and "not stopped: server-0-0" in down.stderr
        monkeypatch.setenv("SHARDKV_CA", str(tmp_path / "ca.crt"))
        get = run_command("get", "key", "--deadline", "1.5", "--connect", f"127.0.0.1:{port}", token=token)
        assert "certificate is not accepted" in get.stderr
    refused = subprocess.run(serve_command(tmp_path / "server-0-0.toml"), capture_output=True, text=True, timeout=60)
    assert refused.returncode == 2 and "no key that fits" in refused.stderr and refused.stderr.count("\n") == 1


def test_the_authority_is_found_wherever_the_token_is_from(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    assert (
        run_command("init", "--tls", "--out", tmp_path, "--ctrl", "127.0.0.1:1", "--group", "127.0.0.1:2").exit_code
        == 0
    )
    text, ca, other = (tmp_path / "admin.token").read_text(), tmp_path / "ca.crt", tmp_path / "server-0-0.crt"

    def authority(token: Token | None) -> Path | None:
        assert token is not None
        return token.ca

    monkeypatch.setenv("SHARDKV_TOKEN", text)
    assert authority(resolve_addresses_and_token(tmp_path, "127.0.0.1:1").token) == ca
    monkeypatch.setenv("SHARDKV_DIR", str(tmp_path))
    assert authority(find_token()) == authority(find_token(text=text)) == ca
    assert _resolve_cluster("127.0.0.1:1", {"ca": None})[1]["ca"] == ca
    monkeypatch.setenv("SHARDKV_CA", str(other))
    assert authority(find_token()) == authority(need_manifest(tmp_path).token) == other
    assert authority(find_token(ca=ca)) == ca and authority(find_token(ca="")) is None


def test_init_overwrites_no_key(tmp_path: Path) -> None:
    (tmp_path / "ca.key").write_text("mine")
    refused = run_command("init", "--tls", "--out", tmp_path, "--ctrl", "127.0.0.1:1", "--group", "127.0.0.1:2")
    assert refused.exit_code == 2 and "ca.key exists already" in refused.stderr
    assert [path.read_text() for path in tmp_path.iterdir()] == ["mine"]


@pytest.mark.parametrize(("options", "prefix"), [((), ""), (("--tls",), "tls:"), (("--insecure",), "insecure:")])
def test_init_adopts_a_token_whose_prefix_fits(tmp_path: Path, options: tuple[str, ...], prefix: str) -> None:
    init = partial(run_command, "init", *options, "--out", tmp_path, "--ctrl", "127.0.0.1:1", "--group", "127.0.0.1:2")
    file, secret = tmp_path / "admin.token", "ab" * 32
    for text in ("", "no token", secret if prefix else f"tls:{secret}"):
        file.write_text(text)
        assert init().exit_code == 2 and list(tmp_path.iterdir()) == [file]
    file.write_text(prefix + secret)
    file.chmod(0o644)
    assert "admin.token was there already" in init().stderr and file.read_text() == prefix + secret
    assert read_settings(tmp_path / "server-1-0.toml").admin == Token.parse(secret).verifier
    assert file.stat().st_mode & 0o777 == 0o600
    assert "a cluster is made once" in init().stderr


@pytest.mark.slow
def test_an_insecure_cluster_makes_insecure_tokens(tmp_path: Path) -> None:
    with running_controller(tmp_path, "--insecure"):
        assert run_command("token", "add", "shop", "--dir", tmp_path, "--deadline", "60").stdout.startswith("insecure:")
