"""Every recipe of docs/guide/recipes.md runs as written."""

import os
import re
import runpy
import shutil
import socket
import subprocess
from contextlib import contextmanager

import pytest
import redis

import shardkv
from shardkv.tools.cluster.processes import free_ports
from tests.shardkv.served import Cluster
from tests.support.pages import ROOT, SAVED, Shell, code_blocks, typed_commands
from tests.support.waiting import until

PAGE = (ROOT / "docs/guide/recipes.md").read_text(encoding="utf-8")
SECTIONS = {text.partition("\n")[0]: text for text in PAGE.split("\n## ")[1:]}


def needs(*programs):
    skip = pytest.mark.skipif(not all(map(shutil.which, programs)), reason=f"needs {', '.join(programs)}")
    return lambda test: pytest.mark.system(pytest.mark.process(skip(test)))


def follow(title, folder, port=0):
    for name, text in SAVED.findall(SECTIONS[title]):
        (folder / name).write_text(text)
    lines = [re.sub(r"(?<=127\.0\.0\.1:)\d+", str(port), line) for line in typed_commands(SECTIONS[title])]
    return "".join(Shell(folder).run(f"set -o pipefail; {line}") for line in lines)


@contextmanager
def server(line, folder, port):
    def listens():
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", port)) == 0

    with subprocess.Popen(line.split(), cwd=folder) as process:
        try:
            until(listens)
            yield
        finally:
            process.kill()


@pytest.mark.medium
def test_the_programs_print_what_their_comments_say(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    programs, cluster = code_blocks(SAVED.sub("", PAGE), "python"), Cluster(shards=12)
    try:
        for program in programs:
            for opening in ('open_sync("shop")', f'connect_sync("{cluster.address}")'):
                (tmp_path / "recipe.py").write_text(program.replace('open_sync("shop")', opening), encoding="utf-8")
                runpy.run_path("recipe.py")
                assert capsys.readouterr().out.splitlines() == re.findall(r"print\(.*  # (.*)", program) != []
    finally:
        cluster.end()
    assert len(programs) + 3 == len(SECTIONS), "each other recipe needs a test below"


@needs("jq")
def test_json_lines(tmp_path):
    follow("Load and dump JSON Lines", tmp_path)
    assert (tmp_path / "dump.jsonl").read_text() == (tmp_path / "users.jsonl").read_text()
    with shardkv.open_sync(tmp_path / "shop") as kv:
        assert [row.key for row in kv.scan()] == [b"member/1", b"member/1234567890123456789"]
        kv.put("member/0", b"\xff")
    dump = typed_commands(SECTIONS["Load and dump JSON Lines"])[-1]
    assert "not text: member/0" in Shell(tmp_path).run(f"! {{ {dump}; }} 2>&1")


@needs("redis-server")
def test_from_redis(tmp_path):
    (port,) = free_ports(1)
    with server(f"redis-server --bind 127.0.0.1 --port {port}", tmp_path, port), redis.Redis("127.0.0.1", port) as old:
        old.pipeline().set(b"\xff", b"\0\x80").set("brief", "1", ex=9000).rpush("list", "1").execute()
        assert "skipped b'list'" in follow("Migrate from Redis", tmp_path, port)
    with shardkv.open_sync(tmp_path / "shop") as kv:
        assert [row[:2] for row in kv.scan()] == [(b"brief", b"1"), (b"\xff", b"\0\x80")]
        assert 8000 < kv.ttl("brief") < 9100 and kv.ttl(b"\xff") is None


@needs("redis-cli")
def test_redis_cli_pipe(tmp_path):
    cluster = Cluster()
    try:
        line = ["redis-cli", "-p", str(cluster.redis[0]), "-a", os.environ["SHARDKV_TOKEN"], "--pipe"]
        subprocess.run(line, input=b"SET a 1\r\nSET b 2\r\n", check=True)
        with shardkv.connect_sync(cluster.address) as kv:
            assert [row.value for row in kv.scan()] == [b"1", b"2"]
    finally:
        cluster.end()


@needs("etcd", "etcdctl", "jq")
def test_from_etcd(tmp_path):
    port, other = free_ports(2)
    url, peer, shell = f"http://127.0.0.1:{port}", f"http://127.0.0.1:{other}", Shell(tmp_path)
    line = f"etcd --listen-client-urls {url} --advertise-client-urls {url} --listen-peer-urls {peer}"
    with server(f"{line} --initial-advertise-peer-urls {peer} --initial-cluster default={peer}", tmp_path, port):
        ctl = f"etcdctl --endpoints {url} --dial-timeout 60s --command-timeout 60s"
        shell.run(f"{ctl} put empty '' && printf '\\377' | {ctl} put binary")
        shell.run(f"{ctl} put leased 1 --lease $({ctl} lease grant 9000 | cut -d' ' -f2)")
        follow("Migrate from etcd", tmp_path, port)
    with shardkv.open_sync(tmp_path / "shop") as kv:
        assert [row[:2] for row in kv.scan()] == [(b"binary", b"\xff"), (b"empty", b"")]
