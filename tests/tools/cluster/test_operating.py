"""What the pages tell operators, with the programs that they name: sed, systemd and Prometheus."""

import json
import re
import shutil
import subprocess
import sys
import threading
import time
from contextlib import suppress
from pathlib import Path
from unittest.mock import patch
from urllib.error import URLError
from urllib.parse import urlencode
from urllib.request import ProxyHandler, Request, build_opener

import pytest

import shardkv
from shardkv.tools.cluster.files.settings import need_manifest
from shardkv.tools.cluster.processes import free_ports
from tests.reference.pages import code, section
from tests.support import waiting
from tests.support.cluster_files import run_command
from tests.support.pages import Shell, code_blocks, typed_commands

pytestmark = [pytest.mark.process, pytest.mark.system]

PEERS = ("server-0-0", "server-1-0", "server-1-1", "server-1-2")
SECRETS = "Rotate the secret or the admin token"


def needs(program):
    return pytest.mark.skipif(shutil.which(program) is None, reason=f"{program} is not installed")


def move_command(text):
    return next(line for line in code(text) if line.startswith("mv "))


class Three(Shell):
    """A cluster of `init` in the folder `three`, whose peers answer monitors."""

    def __init__(self, folder, *options):
        super().__init__(folder)
        addresses = [f"127.0.0.1:{port}" for port in free_ports(9)]
        self.monitored, self.spare = dict(zip(PEERS, addresses[4:], strict=False)), addresses[8]
        self.peers = {}
        self.run(
            f"shardkv init --out three --ctrl {addresses[0]} --group {','.join(addresses[1:4])} {' '.join(options)}"
        )
        for name, address in self.monitored.items():
            file = folder / "three" / f"{name}.toml"
            file.write_text(f'metrics = "{address}"\n{file.read_text()}')

    def __enter__(self):
        return self

    def __exit__(self, *error):
        for name in list(self.peers):
            self.stop(name)

    def begin(self):
        for name in PEERS:
            self.start(name, "--new")
        self.run("shardkv ctrl join 1 --dir three")

    def start(self, name, *options):
        words = ["shardkv", "serve", *options, f"three/{name}.toml"]
        self.peers[name] = subprocess.Popen(
            words, cwd=self.folder, env=self.environment, stdout=subprocess.PIPE, text=True
        )
        assert any("listening" in line for line in self.peers[name].stdout)

    def stop(self, name):
        self.peers[name].terminate()
        self.peers.pop(name).communicate(timeout=60)

    def until_well(self):
        waiting.until(lambda: run_command("status", "--dir", self.folder / "three").exit_code == 0)


def status_with(shell, token, code=0):
    """Ask the controller of the cluster in `three`, with nothing but this token."""
    with patch.dict(shell.environment, SHARDKV_TOKEN=token):
        return shell.run(f"shardkv status --connect {need_manifest(shell.folder / 'three').controllers[0]}", code)


@needs("openssl")
@pytest.mark.parametrize("options", ["", "--tls"])
def test_the_secret_and_the_token_are_changed_under_load(tmp_path, options):
    text, three = section("certificates.md", SECRETS), tmp_path / "three"
    with Three(tmp_path, options) as cluster:
        cluster.begin()
        old = [(three / name).read_text().strip() for name in ("cluster.secret", "admin.token")]
        token = run_command("token", "add", "shop", "--dir", three).stdout.strip()
        done, outcomes = threading.Event(), []

        def load():
            with shardkv.connect_sync(three, token=token, deadline_s=30) as kv:
                while not done.wait(0.02):
                    try:
                        outcomes.append(kv.put("key", b"value"))
                    except shardkv.KvError as error:
                        outcomes.append(error)

        (thread := threading.Thread(target=load)).start()
        try:
            for line in typed_commands(text):
                cluster.run(line)
            for name in PEERS:
                cluster.stop(name)
                cluster.start(name)
            cluster.run(move_command(text))
            cluster.until_well()
        finally:
            done.set()
            thread.join()
        assert len(outcomes) > 3 and outcomes == list(range(1, len(outcomes) + 1))
        for former in old:
            assert "does not know the token" in status_with(cluster, former, 3)
        status_with(cluster, (three / "cluster.secret").read_text().strip())
        for file in (three / "admin.token", three / "cluster.secret", *three.glob("server-*.toml")):
            assert file.stat().st_mode & 0o777 == 0o600 and ("tls:" in file.read_text()) == bool(options)


@needs("openssl")
def test_they_are_changed_in_a_cluster_of_up(tmp_path):
    text, shell = section("certificates.md", SECRETS), Shell(tmp_path)
    shell.environment["SHARDKV_DIR"] = "three"
    try:
        for line in ("up --detach --ctrl-peers 1 --groups 1 --replicas 1", "put key 1", "down"):
            shell.run(f"shardkv {line}")
        old = [(tmp_path / "three" / name).read_text().strip() for name in ("cluster.secret", "admin.token")]
        for line in (*typed_commands(text), move_command(text), "shardkv up --detach", "shardkv get key"):
            shell.run(line)
        for former in old:
            assert "does not know the token" in status_with(shell, former, 3)
    finally:
        shell.end()


def test_peers_live_within_their_limits_and_a_paused_one_does_not_count(tmp_path):
    shell, up = Shell(tmp_path), "ulimit -n 128 -v 2000000 && shardkv up --detach --ctrl-peers 1 --groups 1"

    def status(code):
        return {row["name"]: row for row in map(json.loads, shell.run("shardkv status --json", code).splitlines())}

    try:
        shell.run(up)
        shell.run("shardkv peer stop server-1-1")
        shell.run("sed -i '1a map_bytes = 268435456' shardkv-data/server-1-1.toml")
        shell.run(up)
        shell.run("shardkv put key 1")
        waiting.until(lambda: run_command("status", "--dir", tmp_path / "shardkv-data").exit_code == 0)
        rows = status(0)
        assert 200 << 20 < rows["server-1-1"]["free_bytes"] < 256 << 20 < rows["server-1-0"]["free_bytes"] < 700 << 20
        assert "it takes 48 clients instead of 896" in (tmp_path / "shardkv-data/logs/server-1-0.jsonl").read_text()
        follower = next(name for name, row in rows.items() if row["role"] == "follower")
        shell.run(f"shardkv peer pause {follower}")
        row = status(1)[follower]
        assert (rows[follower]["survives"], row["survives"], row["problems"]) == (1, 0, ["paused"])
    finally:
        shell.end()


@needs("systemd-analyze")
def test_systemd_accepts_the_unit(tmp_path):
    (unit,) = code_blocks(section("services.md", "Run peers with systemd"), "ini")
    unit = unit.replace("/opt/shardkv/bin", str(Path(sys.executable).parent))
    for text, fine in ((unit, True), (unit.replace("KillMode", "KillMood"), False)):
        (tmp_path / "shardkv@.service").write_text(text)
        words = ["systemd-analyze", "verify", "--man=no", tmp_path / "shardkv@.service"]
        done = subprocess.run(words, capture_output=True, text=True, timeout=120)
        assert (done.returncode == 0 and "shardkv@" not in done.stderr) == fine, done.stderr


def get(address, path, **headers):
    with build_opener(ProxyHandler({})).open(Request(f"http://{address}{path}", headers=headers), timeout=30) as reply:
        return reply.read()


@needs("prometheus")
@needs("promtool")
def test_prometheus_scrapes_the_peers_and_the_alerts_see_what_fails(tmp_path):
    settings, rules = code_blocks(section("monitoring.md", "Prometheus and alerts"), "yaml")
    with Three(tmp_path, "--tls") as cluster:
        cluster.begin()
        for address in cluster.monitored.values():
            page = get(address, "/metrics", Accept="text/plain")
            done = subprocess.run(["promtool", "check", "metrics"], input=page, capture_output=True, timeout=120)
            assert (done.returncode, done.stdout + done.stderr) == (0, b"")
        settings = re.sub(r"targets: .*", f"targets: {json.dumps([*cluster.monitored.values()])}", settings)
        (tmp_path / "prometheus.yml").write_text("global: {evaluation_interval: 1s}\n" + settings.replace("15s", "1s"))
        (tmp_path / "shardkv-alerts.yml").write_text(rules)
        assert "9 rules found" in cluster.run("promtool check config prometheus.yml")

        def until(query, wanted):
            """Until the series of this query have these names of alerts, or else are so many."""
            end, found = time.monotonic() + 90, None
            while found != wanted:
                assert time.monotonic() < end, (query, found)
                with suppress(subprocess.TimeoutExpired):
                    pytest.fail(f"Prometheus has ended with {prometheus.wait(0.2)}")
                with suppress(URLError):  # it is starting
                    series = json.loads(get(cluster.spare, "/api/v1/query?" + urlencode({"query": query})))["data"][
                        "result"
                    ]
                    found = len(series) if isinstance(wanted, int) else {one["metric"]["alertname"] for one in series}

        words = ["prometheus", "--config.file=prometheus.yml", "--storage.tsdb.path=tsdb"]
        with subprocess.Popen([*words, f"--web.listen-address={cluster.spare}"], cwd=tmp_path) as prometheus:
            try:
                alerts = 'ALERTS{alertname!="LittleSpace"}'  # that depends on this machine
                until("shardkv_requests_total and on(instance) shardkv_peer_info and shardkv_free_bytes > 0", 4)
                until("shardkv_survives_failures == 1", 1)
                until(alerts, set())
                cluster.stop("server-1-2")
                until(alerts, {"PeerDown", "MemberNotDoingItsPart", "NextFailureStopsGroup"})
                until('shardkv_member_problem{member="2",problem="cut_off"} == 1', 1)
                cluster.stop("server-1-1")
                cluster.stop("server-0-0")
                until(alerts, {"PeerDown", "PeerWithoutLeader", "ShardsNotServed", "ControllersUnheard"})
                for name in ("server-0-0", "server-1-1", "server-1-2"):
                    cluster.start(name)
                until(alerts, set())
            finally:
                prometheus.terminate()
