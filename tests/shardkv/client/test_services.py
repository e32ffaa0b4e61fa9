"""The client under gunicorn, uWSGI, uvloop and gevent, before type checkers, and in a Python without the GIL.
`make test-tools` puts the packages into a folder of their own."""

from __future__ import annotations

import os
import re
import shutil
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from urllib.request import ProxyHandler, build_opener

import pytest

import shardkv
from tests.shardkv.served import LIMIT_S, Cluster
from tests.support.client_programs import PROGRAMS, program_output
from tests.support.inner_pytest import use_installed_tools
from tests.support.pages import ROOT

pytestmark = pytest.mark.system


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    cluster = Cluster()
    yield cluster
    cluster.end()


APPLICATION = """
import atexit, os
import shardkv

kv = shardkv.connect_sync("{address}", deadline_s=60)
kv.put("loaded", b"")
lock = kv.lock("turn", ttl=60)
atexit.register(lambda: kv.add("exits"))

def app(environ, start_response):
    with lock:
        count = int(kv.get("n", (b"0",))[0]) + 1
        kv.put("n", b"%d" % count)
    start_response("200 OK", [])
    return [b"%d" % count]
"""


def count_at(port: socket.socket) -> int:
    with build_opener(ProxyHandler({})).open(f"http://127.0.0.1:{port.getsockname()[1]}", timeout=LIMIT_S) as answer:
        return int(answer.read())


def test_gunicorn_with_threads_and_preload(cluster: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    use_installed_tools("services", monkeypatch)
    (tmp_path / "counter.py").write_text(APPLICATION.format(address=cluster.address))
    monkeypatch.setenv("HOME", str(tmp_path))  # for gunicorn's control socket
    monkeypatch.setenv("XDG_RUNTIME_DIR", str(tmp_path))
    with socket.create_server(("127.0.0.1", 0)) as port, ThreadPoolExecutor(6) as pool:
        options = f"--preload --workers 2 --threads 3 --bind fd://{port.fileno()} counter:app".split()
        command = [sys.executable, "-m", "gunicorn", *options]
        server = subprocess.Popen(command, cwd=tmp_path, pass_fds=[port.fileno()], stderr=subprocess.PIPE, text=True)

        try:
            assert sorted(pool.map(count_at, [port] * 30)) == list(range(1, 31))
        finally:
            server.terminate()
            log = server.communicate(timeout=LIMIT_S)[1]
    assert server.returncode == 0 and "Traceback" not in log, log
    with shardkv.connect_sync(cluster.address) as kv:
        assert int(kv.get("exits").value) == 1 + log.count("Worker exiting") > 1


@pytest.mark.parametrize("is_embedded", [True, False])
def test_the_counter_of_the_guide_under_uwsgi(
    cluster: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_embedded: bool
) -> None:
    """uWSGI forks without Python's hooks. A worker that hangs at its exit gets "NO MERCY"."""
    use_installed_tools("services", monkeypatch)
    counter = (ROOT / "docs/guide/embedded.md").read_text().partition("`counter.py`:")[2].split("```")[1]
    opening = 'open_sync("visits", shared=True'
    assert opening in counter
    chosen = opening if is_embedded else f'connect_sync("{cluster.address}"'
    (tmp_path / "counter.py").write_text(counter.removeprefix("python").replace(opening, f"{chosen}, deadline_s=60"))
    with socket.create_server(("127.0.0.1", 0)) as port, ThreadPoolExecutor(4) as pool:
        options = (
            f"--master --processes 2 --threads 2 --need-app --module counter:app --http-socket fd://{port.fileno()}"
        )
        command = [sys.executable, "-c", "import pyuwsgi; pyuwsgi.run()", "--die-on-term", *options.split()]
        server = subprocess.Popen(
            command, cwd=tmp_path, pass_fds=[port.fileno()], stderr=subprocess.PIPE, text=True, start_new_session=True
        )

        try:
            assert sorted(pool.map(count_at, [port] * 20)) == list(range(1, 21))
            server.terminate()
            log = server.communicate(timeout=LIMIT_S)[1]
        finally:
            if server.returncode is None:
                os.killpg(server.pid, signal.SIGKILL)
                sys.stderr.write(server.communicate()[1])
    assert server.returncode == 0 and "Traceback" not in log and "NO MERCY" not in log, log


TASKS_AND_THREADS = """
import asyncio, sys
from concurrent.futures import ThreadPoolExecutor
import shardkv

async def main():
    opening = getattr(shardkv, sys.argv[1].removesuffix("_sync"))(sys.argv[2], deadline_s=60)
    async with opening as kv, kv.lock("job", ttl=60), kv.watch("tasks") as watch:
        await kv.add("tasks")
        await asyncio.gather(*(kv.add("tasks") for _ in range(99)))
        print((await anext(watch)).value)

run(main())
kv = getattr(shardkv, sys.argv[1])(sys.argv[2], deadline_s=60)
with ThreadPoolExecutor(8) as pool:
    print(sorted(pool.map(kv.add, ["threads"] * 200)) == list(range(1, 201)))
"""
COUNTED = "b'100'\nTrue\n"


def test_uvloop(cluster: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    use_installed_tools("services", monkeypatch)
    for opener, place in (("connect_sync", cluster.address), ("open_sync", tmp_path)):
        assert program_output(f"from uvloop import run{TASKS_AND_THREADS}", opener, place) == COUNTED


GEVENT = """
import sys
from gevent import monkey
if sys.argv[1] == "early":
    monkey.patch_all()
import shardkv
for opener, where in (("open_sync", sys.argv[2]), ("connect_sync", sys.argv[3])):
    try:
        kv = getattr(shardkv, opener)(where)
        if not monkey.is_module_patched("socket"):
            monkey.patch_all(ssl=False)
        kv.put("k", b"v")
    except RuntimeError as error:
        print(error)
"""


@pytest.mark.parametrize("when", ["early", "late"])
def test_gevent_is_refused_in_one_line(
    cluster: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, when: str
) -> None:
    use_installed_tools("services", monkeypatch)
    assert re.fullmatch(
        r"(shardkv does not work after gevent's .*\n){2}", program_output(GEVENT, when, tmp_path, cluster.address)
    )


TYPED = """\
import shardkv

def plain(kv: shardkv.SyncClient) -> tuple[shardkv.SyncLock, shardkv.SyncWatch, shardkv.SyncScan]:
    kv.txn(shardkv.txn.add("n"))
    return kv.lock("a", ttl=1), kv.watch("a"), kv.scan()

def awaited(kv: shardkv.Client) -> tuple[shardkv.Lock, shardkv.Watch, shardkv.Scan]:
    return kv.lock("a", ttl=1), kv.watch("a"), kv.scan()

shardkv.conect_sync("a")
shardkv.client.Optoins()
"""


@pytest.mark.slow
@pytest.mark.parametrize("checker", ["mypy", pytest.param("pyright", marks=pytest.mark.long)])
def test_a_type_checker_finds_a_mistyped_name(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, checker: str) -> None:
    if checker == "pyright":
        use_installed_tools("pyright", monkeypatch)
    (tmp_path / "program.py").write_text(TYPED)
    (tmp_path / "shardkv").symlink_to(ROOT / "shardkv")
    monkeypatch.setenv("PYRIGHT_PYTHON_IGNORE_WARNINGS", "1")  # or it asks the network for a newer version
    options = ["--strict", "--follow-imports=silent", "--no-site-packages"] if checker == "mypy" else []
    command = [sys.executable, "-m", checker, *options, "program.py"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=LIMIT_S)
    assert re.findall(r"program\.py:(\d+):.*error", done.stdout) == ["10", "11"], done.stdout + done.stderr


@pytest.mark.long
def test_a_python_without_the_gil(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    python = shutil.which(name := f"python{sys.version_info.major}.{sys.version_info.minor}t")
    # pyenv puts a stub on the PATH for each version that it has, and the stub fails unless that version is active.
    if python is None or subprocess.run([python, "--version"], capture_output=True, check=False).returncode:
        pytest.skip(f"no working {name} is on the PATH")
    packages = tmp_path / "packages"
    subprocess.run([python, "-m", "pip", "-qq", "install", "--target", packages, "lmdb", "trio", "cbor2"], check=True)
    monkeypatch.setenv("PYTHONPATH", f"{ROOT}:{packages}")
    monkeypatch.delenv("PYTHON_GIL", raising=False)
    for opener in ("open_sync", "connect_sync"):
        cluster = Cluster()
        place = tmp_path / "a" if opener == "open_sync" else cluster.address
        try:
            for program, expected in PROGRAMS:
                assert program_output(program, opener, place, python=python) == expected
            program = f"from asyncio import run{TASKS_AND_THREADS}"
            # lmdb is not safe without the GIL, and turns it on. A client of a cluster must not.
            program += f"assert sys._is_gil_enabled() == {opener == 'open_sync'}"
            assert program_output(program, opener, place, python=python) == COUNTED
        finally:
            cluster.end()
