"""The recipes of docs/guide/embedded.md, under the real servers."""

import re
import runpy
import socket
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest

import shardkv
from tests.support.inner_pytest import use_installed_tools
from tests.support.pages import ROOT

PAGE = (ROOT / "docs/guide/embedded.md").read_text(encoding="utf-8")
FILES = dict(re.findall(r"Save it as `(\S+)`:\n\n```python\n(.*?)```", PAGE, re.DOTALL))


@pytest.mark.linux("shared=True")
def test_a_notebook_cell_runs_again_while_its_old_clients_live(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "cell.py").write_text(FILES["cell.py"])
    for names in [runpy.run_path("cell.py") for _ in range(3)]:
        names["kv"].close()
    assert capsys.readouterr().out == "1\n2\n3\n"


@pytest.mark.system
@pytest.mark.process
@pytest.mark.parametrize(
    ("command", "requests"),
    [
        ("gunicorn --workers 4 counter:app --bind fd://{}", 2000),
        ("gunicorn --workers 4 counter:app --preload --bind fd://{}", 2000),
        ("uvicorn api:app --workers 2 --no-access-log --timeout-worker-healthcheck 60 --fd {}", 100),
    ],
    ids=["gunicorn", "gunicorn with preload", "FastAPI"],
)
def test_a_web_server_counts_each_request_once(tmp_path, monkeypatch, command, requests):
    use_installed_tools("services", monkeypatch)
    for name, text in FILES.items():
        (tmp_path / name).write_text(text)
    monkeypatch.setenv("HOME", str(tmp_path))  # for gunicorn's control socket
    monkeypatch.setenv("XDG_RUNTIME_DIR", str(tmp_path))
    with (
        socket.create_server(("127.0.0.1", 0)) as port,
        ThreadPoolExecutor(8) as pool,
        (tmp_path / "log").open("w") as log,
    ):
        words = [sys.executable, "-m", *command.format(port.fileno()).split()]
        server = subprocess.Popen(words, cwd=tmp_path, pass_fds=[port.fileno()], stderr=log)

        def ask(_):
            with socket.create_connection(port.getsockname(), timeout=60) as line, line.makefile("rb") as answer:
                line.sendall(b"GET / HTTP/1.0\r\n\r\n")
                return int(answer.read().partition(b"\r\n\r\n")[2])

        try:
            assert sorted(pool.map(ask, range(requests))) == list(range(1, requests + 1))
        finally:
            server.terminate()
            server.wait(60)
    assert "Traceback" not in (tmp_path / "log").read_text()
    with shardkv.open_sync(tmp_path / "visits") as kv:
        assert int(kv.get("count").value) == requests
