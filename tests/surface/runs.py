"""What only real runs show: exit codes, JSON keys, metrics, settings, variables, and what pytest gets.

A new command needs a run here, and so does a key that appears only in a special case. A run must show the same keys
each time.
"""

from __future__ import annotations

import json
import re
import shutil
import signal
import sys
import time
import tomllib
from collections.abc import Callable, Iterator
from contextlib import suppress
from copy import deepcopy
from dataclasses import replace
from http.client import HTTPConnection
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest
import trio
from prometheus_client.openmetrics.parser import text_string_to_metric_families

import shardkv
from shardkv.store.failpoints import arm
from shardkv.tools.bench import recovery
from shardkv.tools.cluster.files.settings import read_manifest, read_settings
from shardkv.tools.cluster.files.toml_file import SettingsError, TomlTable, toml_text
from shardkv.tools.cluster.processes import free_ports
from tests.surface.lines import line_of
from tests.surface.manual import ROOT, Manual
from tests.surface.names import commands, help_texts
from tests.surface.runner import Process, Runner

NOT_TEXT = "\udcff"
"""The byte 255, as an argument."""
SHARD = "shardkv-data/server-1-0"


def quick(run: Runner) -> None:
    """All but the commands of `SLOW`."""
    run("get k", "no cluster")
    try:
        run("up --detach --ctrl-peers 1 --groups 1 --replicas 1 --shards 2 --json", SHARDKV_FAILPOINTS="")
        for part in (_data, _variables, _undo, _control, _backups, _live_files, _peers):
            part(run)
    finally:
        run("down --json")
    run("get k", "no peer runs")
    for part in (_files, _accidents, _disasters, _checks, _served, _settings, _failpoint_actions, _pytest, _help):
        part(run)


SLOW = ("bench", "chaos", "demo", "powercut", "simulate")
"""Commands that take long, or need strace."""


def slow(run: Runner) -> None:
    """The commands of `SLOW`."""
    run("simulate --seeds 1 --first 264 --jobs 1 --json")  # a small world; the first seed is played twice
    run("demo --peers 3 --json")
    run("chaos --list --json")
    run("chaos --cycles 1 --faults kill --seed 1 --groups 1 --clients 2 --report report --json")
    run("chaos --sum report --json")
    forgets = "--system tests.tools.chaos.test_servers:Forgets --faults kill-one --cycles 2"
    run(f"chaos {forgets} --seed 1 --report lost --json", "a violation", PYTHONPATH=str(ROOT))
    run("chaos --faults none-such --cycles 1", "wrong option")
    Path("work").mkdir()
    with pytest.MonkeyPatch.context() as change:
        change.chdir("work")
        write = "--keep ../kept --json -- sh -c 'echo new > file; echo saved'"
        run(f"powercut --check true {write}")
        run(f"""powercut --check "sh -c '! grep -q saved || grep -q new file'" {write}""", "a state is wrong")
        run(f"powercut --check false {write}", "the check always fails")
    run("bench kv --operations put --clients 1 --rounds 1 --seconds 0.2 --json")
    run("bench controllers --networks reliable --down nobody --quick --rounds 1 --json")
    run("bench recovery --parts fail-over --trials 1 --json")
    small = replace(recovery.QUICK_PLAN, move_bytes=1 << 20, pause_bytes=(10_000,), measure_s=0.2)
    with patch.object(recovery, "QUICK_PLAN", small):
        for report in run("bench recovery --parts move --quick --json"):
            run.lines.append(line_of("json bench recovery results[].kind", {one["kind"] for one in report["results"]}))
    run("bench scale --parts idle --quick --json")


# --- a running cluster -----------------------------------------------------------------------------------------------


def _data(run: Runner) -> None:
    for key, value in (("k", "1"), (NOT_TEXT, NOT_TEXT)):
        run(f"put {key} {value} --json")
        run(f"get {key} --json")
    run("scan --json")
    run("add k 2 --json")
    captured = run.start("get k")
    run.note(captured)
    run.lines.append(f"text get, of the value 3: {captured.output()!r}")
    watch = run.start("watch --prefix '' --json")
    watch.wait_for("key_base64")
    watch.wait_for('"k"')
    run.note(watch, "Ctrl-C", signal.SIGINT)
    run("get none", "no such key")
    run("put k 1 --version 99", "another version")
    run("delete k --version 99", "another version")
    run("delete none", "no such key")
    run(f"add {NOT_TEXT} 1", "not a number")
    run("get k --none-such", "wrong option")
    run(f"delete {NOT_TEXT} --json")
    run("put brief 1 --ttl 1000")
    run("scan --prefix brief --json")
    Path("rows.csv").write_text("key,value\nbrief,2\nbrief2,3\n")
    Path("bad.csv").write_text("key,value\nbrief\n")
    run("load rows.csv --dry-run --json")
    run("load rows.csv --json")
    run("load bad.csv", "a bad row")
    run("delete brief --json")
    run("delete --prefix brief --json")
    run("lock job --json -- true")
    run("lock job -- sh -c 'exit 9'", "the command ends with 9")
    run("lock job -- none-such", "no such command")
    run("lock job -- /", "the command cannot be run")
    run("lock job -- sh -c 'kill -9 $$'", "signal 9 ends the command")
    run("lock k --wait 0 -- true", "not free in time")


def _variables(run: Runner) -> None:
    def code(line: str, **variables: str) -> int:
        return run.start(line, **variables).end()

    run("token add reader --role read --json")
    made = run.start("token add writer --role write")
    run.note(made)
    manifest = read_manifest(Path("shardkv-data"))
    assert manifest is not None
    far = {"SHARDKV_DIR": "nowhere", "SHARDKV_CONNECT": manifest.controllers[0]}
    token = made.output().removesuffix("\n")
    works = {
        "SHARDKV_DIR": code("get k", SHARDKV_DIR="nowhere") != 0,
        "SHARDKV_CONNECT": code("get k", **far, SHARDKV_TOKEN=token) == 0,
        "SHARDKV_TOKEN": code("get k", **far, SHARDKV_TOKEN=token) == 0
        and code("get k", SHARDKV_TOKEN="?", **far) != 0,
        "SHARDKV_CA": code("get k", **far, SHARDKV_TOKEN=token, SHARDKV_CA="nowhere") != 0,
        "SHARDKV_LOCK_TOKEN": code("""lock job -- sh -c 'test "$SHARDKV_LOCK_TOKEN" -gt 0'""") == 0,
        "SHARDKV_FAILPOINTS": bool(run("failpoints server-1-0 --json")),
        "SHARDKV_COMPILE": '"SHARDKV_COMPILE"' in (ROOT / "setup.py").read_text(encoding="utf-8"),
    }
    run.lines += [f"variable {name}: has an effect" for name in works if works[name]]
    run.lines += ["text token add: only the token"] * works["SHARDKV_TOKEN"]
    shown = " ".join([Manual().text, *help_texts().values()])
    run.lines += [f"variable {name}" for name in re.findall(r"\bSHARDKV_[A-Z_]+", shown)]
    run("token list --json")
    run("token remove reader --deadline 60 --json")


def _control(run: Runner) -> None:
    run("group add 2 --replicas 1 --json")
    run("ctrl leave 2 --json")
    run("ctrl join 2 --json")
    owners = run("ctrl query --json")[0]["shards"]
    run(f"ctrl move {owners.index(2)} 1 --json")
    run("group remove 2 --json")
    run("ctrl forget 2 --json")
    request = run("ctrl history --json")[-1]["request"]
    run(f"ctrl request {request} --json")
    run(f"ctrl cancel {request}", "too late")
    run("ctrl status --json")
    run("upgrade --json")
    run("status --json")
    run("top --count 1 --every 0.1 --json")


def _backups(run: Runner) -> None:
    run("backup one.backup --json")
    run("backup one.backup", "the file exists")
    run("restore one.backup --folder restored-notes --json")
    Path("cut.backup").write_bytes(Path("one.backup").read_bytes()[:-1])
    run("restore cut.backup --folder cut-notes", "the file is damaged")


def _undo(run: Runner) -> None:
    for value in ("good", "bad"):
        run(f"put undo/key {value}")
        run(f"backup {value}.backup")
    run("inspect info good.backup --json")
    run("inspect scan good.backup --prefix undo --sizes --json")
    run("inspect diff good.backup bad.backup --json", "the backups differ")
    name = run("inspect history shardkv-data --prefix undo/ --json")[-2]["run"]
    run(f"inspect undo shardkv-data {name} --output undo.jsonl --json")
    run("put undo/key newer")
    run("load undo.jsonl --json", "a key has changed")


def _live_files(run: Runner) -> None:
    follow = run.start(f"inspect follow {SHARD} --from 1 --json")
    follow.wait_for('"brief"')
    run("put last 1")
    follow.wait_for('"last"')
    run.note(follow, "Ctrl-C", signal.SIGINT)


def _peers(run: Runner) -> None:
    run("group add 3 --replicas 3")
    run("ctrl leave 3")
    for verb in ("pause", "resume", "stop", "start", "kill"):
        run(f"peer {verb} server-3-2 --json")
    run("status --json", "a peer is dead")
    run("peer replace server-3-2 --json")
    run("peer pause server-1-0")
    run("token remove writer --deadline 3", "a peer has not confirmed")
    run("peer resume server-1-0")
    run("token remove writer --deadline 60", "no such token")
    run("peer kill none-such", "no such peer")
    run("peer add server-3-3 --json")
    run("peer remove server-3-3 --json")
    run("peer add server-3-3", "its number was used")
    run("peer remove server-3-9", "no such peer")
    for peer in range(3):
        run(f"peer kill server-3-{peer}")
    # The change begins only after the controllers have tried to reach the dead group, which can take over a second.
    run("ctrl join 3 --deadline 5", "the change goes on")
    run("ctrl cancel --json")
    run("failpoints server-1-0 save.done=kill")
    run("put k 1 --deadline 2", "the outcome is unknown")
    run("get k --deadline 0.2", "no answer in time")


# --- files -----------------------------------------------------------------------------------------------------------


def _files(run: Runner) -> None:
    run(f"inspect log {SHARD} --json")
    run("inspect log shardkv-data/server-0-0 --json")
    run(f"inspect log {SHARD} --raw --json")
    run(f"inspect log {SHARD} --count --json")
    run("inspect export shardkv-data/server-0-0 one.skv --json")
    run("inspect import one.skv imported/server-0-0 --json")
    run(f"inspect copy {SHARD} copied/server-1-0 --json")
    Path("empty").mkdir()
    run("inspect info empty", "nothing to read")


def _accidents(run: Runner) -> None:
    """Simulated ones, so their records are the same each time."""
    run("story --json")
    for name in ("killed-in-a-move", "partitioned-leader", "flipped-bit"):
        run(f"story {name} {name} --json")
    peer = "killed-in-a-move/server-1-0"
    key = next(row["key"] for row in run(f"inspect scan {peer} --json") if "key" in row)
    for line in (
        f"info {peer}",
        f"get {peer} {key} --snapshot",
        f"history {peer} {key}",
        f"history killed-in-a-move {key}",
        "history killed-in-a-move",
        f"log {peer} --outcomes",
        f"sessions {peer}",
    ):
        run(f"inspect {line} --json")
    run(f"inspect get {peer} none-such --json", "the key is not found")
    run("inspect get killed-in-a-move none-such --at end", "the key did not exist at that time")
    run("inspect scan killed-in-a-move --at 2001-01-01", "that time is not kept")
    for options in ("", f"--key {key}", "--scan"):
        run(f"inspect replay {peer} --to-index 4 {options} --json")
    run("inspect replay killed-in-a-move/server-0-0 --to-index commit --json")
    for line in ("verify", "timeline", "shiviz", "config-history"):
        run(f"inspect {line} killed-in-a-move --json")
    run("inspect verdict killed-in-a-move --json")
    run("inspect verdict flipped-bit --json", "something is wrong")
    run("story lost-vote lost-vote")
    run("inspect log lost-vote --group 1 --last 1 --json")
    run("inspect log killed-in-a-move --stats --json")
    run("inspect lost lost-vote --json", "a write is lost")
    run("inspect lost partitioned-leader --json")
    run("inspect lost none-such --json", "something is not known")
    run("inspect verdict none-such --json", "nothing to read")
    run("inspect diff partitioned-leader --group 1 --merge --json")
    run("inspect timeline partitioned-leader --json")
    (found,) = run("inspect verify flipped-bit --json", "something is wrong")
    damaged = next(place for place in found if found[place])
    run(f"inspect repair flipped-bit/{Path(damaged).name} repaired --unsafe --json")


def _disasters(run: Runner) -> None:
    try:
        run("up --detach --ctrl-peers 1 --groups 2 --replicas 1 --shards 2 --dir hit")
        for name in ("server-0-0", "server-2-0"):
            run(f"peer kill {name} --dir hit")
        run("ctrl renew --yes --dir hit --json")
        run("ctrl rebuild --lost 2 --dir hit --json")
        run("recover 2 --from hit/server-2-0 --dir hit", "not agreed")
        run("recover 2 --from hit/server-2-0 --yes --dir hit --json")
        run("ctrl history --dir hit --json")
    finally:
        run("down --dir hit")


def _checks(run: Runner) -> None:
    def history(*reads: str) -> None:
        ops = [("put", "a"), ("put", "b"), *(("get", value) for value in reads)]
        rows = [
            {"client": "c", "op": op, "key": "k", "value": value, "start": at, "end": at + 0.5, "result": "ok"}
            for at, (op, value) in enumerate(ops)
        ]
        Path("history.jsonl").write_text("\n".join(map(json.dumps, rows)), encoding="utf-8")

    history("b")
    run("check history.jsonl --json")
    history("b", "a")
    run("check history.jsonl --json", "not linearizable")
    run("check history.jsonl --steps 1 --json", "the search took too long")
    Path("history.jsonl").write_text("{}", encoding="utf-8")
    run("check history.jsonl", "a line is wrong")
    run("check none-such", "the file cannot be read")


# --- one peer, its metrics and its settings --------------------------------------------------------------------------


def _served(run: Runner) -> None:
    own, group, metrics = free_ports(3)
    run(f"init --out made --ctrl 127.0.0.1:{own} --group 127.0.0.1:{group} --tls --json")
    file = Path("made/server-0-0.toml")
    file.write_text(f'metrics = "127.0.0.1:{metrics}"\n{file.read_text("utf-8")}\n[limits]\nidle_s = 1', "utf-8")
    run("serve none-such.toml", "wrong file")
    run(f"serve {file} --json", "the data cannot be used")
    peer = run.start(f"serve {file} --new --json")
    try:
        peer.wait_for('"event":"leader"')
        idle = Process(lambda: trio.run(_stay_idle, metrics), ["idle client"], {})
        idle.end()
        run.lines += _metrics(metrics)
        other = Path("made/server-1-0.toml")
        other.write_text(f'listen = "127.0.0.1:{own}"\n{other.read_text(encoding="utf-8")}', encoding="utf-8")
        run(f"serve {other} --new", "cannot listen")
        _with_another_secret(run, other)
    finally:
        run.note(peer, "SIGTERM", signal.SIGTERM)


def _with_another_secret(run: Runner, file: Path) -> None:
    text = file.read_text(encoding="utf-8").partition("\n")[2]  # without `listen`
    file.write_text(re.sub(r'(?m)^secret = ".*"', f'secret = "tls:{"1" * 64}"', text), encoding="utf-8")
    shutil.rmtree(file.with_suffix(""), ignore_errors=True)
    peer = run.start(f"serve {file} --new --json")
    try:
        peer.wait_for("has not heard the controllers")  # from then on, the exit code is certain
        run("status --dir made --json", "a peer is refused")
    finally:
        run.note(peer, "SIGTERM", signal.SIGTERM)


async def _stay_idle(port: int) -> None:
    """Until the peer cuts the connection. Before that, the metric of cuts has no sample, and so no label."""
    async with shardkv.connect("made") as kv:
        deadline = time.monotonic() + 30
        while time.monotonic() < deadline and not any("cut_connections: counter;" in line for line in _metrics(port)):
            with suppress(shardkv.Unavailable):  # no group has a shard
                await kv.get("k", deadline_s=0.3)
            await trio.sleep(1.3)


def _metrics(port: int) -> Iterator[str]:
    for path in ("/livez", "/readyz", "/metrics"):
        connection = HTTPConnection("127.0.0.1", port, timeout=30)
        connection.request("GET", path)
        reply = connection.getresponse()
        page = reply.read().decode()
        connection.close()
        yield f"metric page {path}: {reply.status}"
    for family in text_string_to_metric_families(page):  # type: ignore[no-untyped-call]
        labels = sorted({label for sample in family.samples for label in sample.labels})
        yield line_of(f"metric {family.name}", [family.type, *(f"label={label}" for label in labels)])


def _settings(run: Runner) -> None:
    run.lines += setting_lines("peer", Path("made/server-0-0.toml"), read_settings)
    run.lines += setting_lines("cluster", Path("made/cluster.toml"), lambda path: read_manifest(path.parent))


def setting_lines(kind: str, file: Path, read: Callable[[Path], Any]) -> Iterator[str]:
    """The keys that `read` asks for, which are all that it accepts. A key is optional if the file can do without it."""
    with patch.object(TomlTable, "end", autospec=True, side_effect=TomlTable.end) as end:
        read(file)
    whole = tomllib.loads(file.read_text(encoding="utf-8"))
    yield f"setting {kind}"
    for path in sorted({call.args[0].prefix + key for call in end.call_args_list for key in call.args[0].asked}):
        *tables, key = path.split(".")
        table = values = deepcopy(whole)
        for name in tables:
            table = table[name]
        for name in (key, "key", "ca") if key == "cert" else (key,):  # the other two need it
            table.pop(name, None)
        file.write_text(toml_text(values), encoding="utf-8")
        thing = f"setting {kind} " + re.sub(r"\.\d+\.", ".*.", path)
        try:
            read(file)
        except SettingsError:
            yield thing
        else:
            yield f"{thing}: optional"


def _failpoint_actions(run: Runner) -> None:
    for action in ("error", "exit", "kill", "off", "pause", "sleep:1"):
        arm(f"reply={action}", try_only=True)
        run.lines.append(f"failpoint action {action.partition(':')[0]}")


# --- pytest ----------------------------------------------------------------------------------------------------------


def _pytest(run: Runner) -> None:
    """What pytest lists with the plugin, and not without it."""
    Path("empty/pytest.ini").touch()
    patterns = {
        "option": ("--help", r"(?:^  |, )(--[\w-]+)"),
        "marker": ("--markers", r"^@pytest\.mark\.(\w+)"),
        "fixture": ("--fixtures", r"^(\w+) .*-- "),
    }
    for kind, (option, pattern) in patterns.items():
        found = []
        for plugin in ([], ["-p", "shardkv"]):
            words = ["pytest", "empty", "-p", "no:cacheprovider", option, *plugin]
            process = Process(lambda: pytest.main(sys.argv[1:]), words, {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"})
            process.end()
            found.append(set(re.findall(pattern, text := process.output(), re.MULTILINE)))
        run.lines += [line_of(f"pytest {kind} {name}", _pytest_facts(name, text)) for name in found[1] - found[0]]


def _pytest_facts(name: str, text: str) -> Iterator[str]:
    """The keywords of a marker and the suffixes of an option's value, as pytest's `text` shows them."""
    for arguments in re.findall(rf"^@pytest\.mark\.{name}\((.*?)\): ", text, re.MULTILINE):
        yield from (f"keyword={keyword}" for keyword in re.findall(r"(\w+)=", arguments))
    for suffixes in re.findall(rf"^  {name}=\S+\[(:\S+)\]$", text, re.MULTILINE):
        yield from (f"suffix={suffix}" for suffix in suffixes.split("|"))


# --- what no run shows -----------------------------------------------------------------------------------------------

RARE_KEYS = {
    "shardkv watch": ["reset"],
    "shardkv inspect timeline": ["until_ms", "likely_until_ms", "last_index"],
    "shardkv inspect scan": ["key_is_text"],
    "shardkv status": ["leftovers", "unreached"],
}


def _help(run: Runner) -> None:
    """Some exit codes need a bug in shardkv, and some keys need an accident. This sees only that `--help` names
    them."""
    for name, command in commands():
        text = " ".join((command.help or "").split())
        for sentence in re.findall(r"Exit codes?\b(.*?)(?:\.(?: |$)|$)", text):
            run.lines += [f"help {name}: exit={code}" for code in re.findall(r"(?:^|[:,;]) (\d+)\b", sentence)]
        run.lines += [f"help {name}: key={key}" for key in RARE_KEYS.get(name, ()) if key in text]
