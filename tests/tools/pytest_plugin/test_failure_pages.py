"""The page of a failed test, and the record beside its disks."""

from __future__ import annotations

import json
import re
import shutil
import signal
import zlib
from base64 import urlsafe_b64decode
from pathlib import Path

import pytest

import shardkv.disks
from shardkv.raftlog.net.access import Token, token_id
from shardkv.tools.inspect.cluster.scenario_record import RECORD_FILE, read_record
from shardkv.tools.inspect.report.redaction import TokenRedactor
from shardkv.tools.inspect.verdict.run_checks import judge
from shardkv.tools.pytest_plugin import failure_pages
from tests.support.chromium import chromium
from tests.support.inner_pytest import failure_reports, run_test_file
from tests.tools.inspect.helpers import run as inspect
from tests.tools.page_contents import PageContents

CLUSTERS = """
import pytest, trio
from shardkv.machine.group_machine import GroupMachine
from shardkv.raftlog import rsm

ONE = {"ctrl_peers": 1, "groups": 1, "replicas": 1, "shards": 1}
THREE = ONE | {"replicas": 3}

async def test_plain(shardkv_both):
    async with shardkv_both(**THREE) as cluster:
        cluster.pause("server-1-1")
        cluster.resume("server-1-1")
        await cluster.kill("server-1-0")  # plain kill
        cluster.isolate("server-1-1")  # plain cut
        await trio.sleep(0.1)
        try:
            assert False, "<script>alert(1)</script>"  # plain failure
        finally:
            await cluster.start("server-1-0")
            cluster.heal()

async def test_last_step(shardkv_both):
    async with shardkv_both(**THREE) as cluster:
        await cluster.crash_group(1)
        assert False

async def test_lost(shardkv_both):
    async with shardkv_both(**ONE) as cluster, cluster.client() as kv, cluster.workload() as load:
        await cluster.slow_disk("server-1-0", 0.01)
        await kv.delete(load.history[0].key)
        await trio.sleep(0.5)
        await cluster.heal_disk("server-1-0")

async def test_bug(shardkv_both, monkeypatch):
    async with shardkv_both(**ONE) as cluster, cluster.client() as kv:
        monkeypatch.setattr(GroupMachine, "apply", lambda *_: {}["price"])  # the bug
        await kv.put("key", b"")  # waits for the bug

async def test_churn(shardkv_both, monkeypatch):
    async with shardkv_both(**ONE) as cluster:
        write = rsm.write_applied
        monkeypatch.setattr(rsm, "write_applied", lambda txn, at, *more: write(txn, at._replace(term=99), *more))
        await cluster.churn(1)

async def test_wiped(shardkv_both):
    async with shardkv_both(**THREE) as cluster:
        await cluster.kill("server-1-0"), await cluster.wipe("server-1-0"), await cluster.replace("server-1-0")
        await cluster.kill("server-1-1"), await cluster.wipe("server-1-1")
        assert False

async def test_early(shardkv_both):
    assert False, "before any cluster"

@pytest.mark.sim_cluster_sweep("server-1-0", points="save.*", most=2)
async def test_swept(shardkv_both):
    async with shardkv_both(**ONE) as cluster, cluster.client() as kv:
        cluster.sweep_from_here()
        await kv.put("key", b"")
        await cluster.settle()
        assert not any(step.call == "sweep" for step in cluster._faults.steps)
"""


def line_of(source, comment):
    return next(f"test_suite.py:{n}" for n, line in enumerate(source.splitlines(), 1) if line.endswith(f"# {comment}"))


def page_line(report):
    return re.search(r"-+ shardkv page -+\n(?:its page: )?(.*)", report)[1]


def read_page(report):
    return PageContents(Path(page_line(report)).read_text())


def disks_of(report):
    return Path(re.search(r"their disks: shardkv inspect (\S+)", report)[1])


def run(folder, source, *options, conftest=""):
    (folder / "conftest.py").write_text(conftest)
    return run_test_file(folder, source, "--tb=short", f"--basetemp={folder / 'runs'}", *options, others=True)


@pytest.fixture(scope="module")
def reports(tmp_path_factory):
    output = run(tmp_path_factory.mktemp("pages"), CLUSTERS, "-k", "[sim")
    assert "8 failed" in output, output
    return {name.partition("[")[0]: report for name, report in failure_reports(output).items()}


@pytest.mark.slow
def test_simulated_failures_explain_themselves(reports, tmp_path):
    """One test for all, because each worker of xdist would run the fixture again."""
    check_first_screen(Path(page_line(reports["test_plain"])), tmp_path)
    check_failed_checks(reports)
    check_teardown_is_no_incident(reports)
    check_unreadable_records(shutil.copytree(disks_of(reports["test_plain"]), tmp_path / "disks"))
    assert "before any cluster" in read_page(reports["test_early"]).words
    wiped = read_page(reports["test_wiped"])
    assert ("server-1-0", "dashed", "loses its disk") in wiped.spans and "; wipe server-1-1 (" in wiped.words
    assert "Data of server-1-1 is missing" not in wiped.words
    assert ("server-1-1", "dotted", "is isolated by the test") in read_page(reports["test_plain"]).spans
    swept = read_page(reports["test_swept"]).words
    assert "--sim-crash" in swept and "From the sweep: server-1-0" in swept, swept
    assert re.search(
        r"is down: the sweep crashed it.*?\n[^\n]*starts, number 2", swept.partition("what happened")[2], re.S
    )
    # Of all runs of the sweep, only the reported one leaves its disks.
    assert len(list(disks_of(reports["test_swept"]).parents[1].glob("sim-cluster-[0-9]*/copy-*"))) == 7


def check_first_screen(file, folder):
    with chromium(folder / "browser") as tab:
        tab.resize(1366, 768)
        tab.open(file)
        assert tab.text("h1") == "<script>alert(1)</script>" and "FAILED" in tab.text("#verdict")
        detail = tab.text("#about-incident-1")
        assert detail.startswith(f"AssertionError at {line_of(CLUSTERS, 'plain failure')} ")
        killed = f"server-1-0 is down: the test killed it ({line_of(CLUSTERS, 'plain kill')})"
        assert f"In force: {killed}; isolate server-1-1 ({line_of(CLUSTERS, 'plain cut')})." in detail
        assert "pytest 'test_suite.py::test_plain[sim]' --sim-seed 1" in detail
        assert "Time, virtual" in tab.text("#chart") and "isolate server-1-1" in tab.text("#chart")
        for selector in ".card", ".flag", "#about-incident-1 dl", ".events tr.bad:not(:has(~ .bad))":
            box = tab.value(f"document.querySelector({selector!r}).getBoundingClientRect().toJSON()")
            assert box["height"] and box["top"] >= 0 and box["bottom"] <= 768, selector


def check_failed_checks(reports):
    lost = read_page(reports["test_lost"])
    assert any(span.lane == "clients" and "OFFENDING" in span.text for span in lost.spans)
    assert "s before the test ended: the last of the offending" in lost.words
    assert "In force: slow_disk server-1-0" in lost.words  # although it was healed before the error
    bug = read_page(reports["test_bug"]).words
    assert "server-1-0 dies of a bug: KeyError: 'price'" in bug
    assert f"KeyError at {line_of(CLUSTERS, 'the bug')}" in bug and line_of(CLUSTERS, "waits for the bug") in bug
    churn = read_page(reports["test_churn"])
    number, episode = re.search(r"failed in episode (\d+) of \d+: (.*)\.", reports["test_churn"]).groups()
    assert f"In the churn's episode {number}, {episode}." in churn.words
    assert any(span.lane.startswith("server-") and span.text.startswith("fails its audit") for span in churn.spans)


def check_teardown_is_no_incident(reports):
    assert judge([disks_of(reports["test_lost"])]).incidents == ()
    events = shardkv.disks.open(disks_of(reports["test_plain"])).timeline()
    assert [(event.peer, event.text) for event in events if event.kind == "crash"] == [
        ("server-1-0", "is down: the test killed it")
    ]
    incidents = judge([disks_of(reports["test_last_step"])]).incidents
    assert incidents and {peer for one in incidents for peer in one.peers} == {f"server-1-{n}" for n in range(3)}


def check_unreadable_records(folder):
    record = json.loads((folder / RECORD_FILE).read_text())
    assert read_record(folder) is not None
    changes = {"end_ms": "soon"}, {"end_ms": 1e300}, {"running": "server-1-1"}, {"steps": [{}]}, {"failure": 1}
    for text in "", "[]", "[" * 100_000, *(json.dumps(record | change) for change in changes):
        (folder / RECORD_FILE).write_text(text)
        assert read_record(folder) is None, text[:80]
    assert sum(event.kind == "crash" for event in shardkv.disks.open(folder).timeline()) == 5


REAL = """
import os, pickle
from shardkv.raftlog.net.access import Role, Token

def test_real(shardkv_cluster):
    with shardkv_cluster(ctrl_peers=1, groups=1, replicas=1, shards=1) as cluster:
        token, secret = ((cluster.folder / name).read_text().strip() for name in ("admin.token", "cluster.secret"))

        async def store():
            async with cluster.client() as kv:
                await kv.put("stored-token", token.encode())
                await kv.put("plain", bytes(range(0xE0, 0x100)))
                issued = Token(os.urandom(32))
                (cluster.folder.parent / "issued").write_text(issued.text)
                await cluster.controller_client().grant("shop", issued, Role.READ)
                for value in issued.secret, issued.text.encode(), issued.verifier, bytes.fromhex(secret[-64:]):
                    for padded in value, b"-" * 40 + value, b"-" * 980 + value, pickle.dumps(value):
                        await kv.put("secret", padded)

        cluster.run(store)
        cluster.run(cluster.kill, "server-1-0")  # the kill
        assert token == secret
"""


@pytest.mark.slow
@pytest.mark.process
@pytest.mark.real_starts  # a forked pytest has the simulator, which this page must do without
def test_the_page_of_real_processes_has_no_secret(tmp_path):
    report = failure_reports(run(tmp_path, REAL))["test_real"]
    (record,) = tmp_path.glob(f"runs/test_real0/cluster-1/{RECORD_FILE}")
    inspect(record.parent, "--html", again := tmp_path / "again.html")
    for html in Path(page_line(report)).read_text(), again.read_text():
        entries = zlib.decompress(urlsafe_b64decode(re.search(r'id="packed"[^>]*>([^<]*)', html)[1])).decode()
        assert "stored-token" in entries
        assert f"the test killed it ({line_of(REAL, 'the kill')})" in PageContents(html).words
        assert f"put plain = 0x{bytes(range(0xE0, 0x100)).hex()}" in entries
        shown = html + entries + record.read_text()
        for name in "admin.token", "cluster.secret", "../issued":
            token = Token.parse((record.parent / name).read_text())
            for digits in token.secret.hex(), token.verifier.hex(), token.secret.hex().encode().hex():
                assert not [at for at in range(len(digits) - 15) if digits[at : at + 16] in shown], name
    crashes = [event.peer for event in shardkv.disks.open(record.parent).timeline() if event.kind == "crash"]
    assert crashes == ["server-1-0"]
    assert [file.stat().st_mode & 0o777 for file in (record, Path(page_line(report)))] == [0o600, 0o600]


def test_parts_of_a_token_are_hidden_and_other_numbers_stay(tmp_path):
    token = "0123456789abcdef" * 4
    text = f"'{token[:12]}...{token[-13:]}' {'7e' * 32} at 1800000002099 in cluster feedbeef01"
    hide = TokenRedactor([tmp_path], token).hide
    assert hide(text) == "'(hidden)...(hidden)' (hidden) at 1800000002099 in cluster feedbeef01"
    assert json.loads(hide(json.dumps([f"é{token}", f"\f{token}"]))) == ["é(hidden)", "\f(hidden)"]
    assert TokenRedactor([], token).hide(text) == text  # without real peers, these can only be hashes


OWN, ISSUED = Token(bytes(range(32))), Token(bytes(range(100, 228, 4)))
PLAIN = bytes(range(0xFF, 0x37, -1))


def redactor_of_a_cluster(folder, issued, message=""):
    for name in "admin.token", "cluster.secret":
        (folder / name).write_text(OWN.text)
    redactor = TokenRedactor([folder], message)
    redactor._issued_ids = {token_id(token.verifier).hex() for token in issued}
    return redactor


def test_a_binary_value_is_shown_unless_it_holds_a_secret(tmp_path):
    hide = redactor_of_a_cluster(tmp_path, [ISSUED], message=PLAIN.hex()).hide
    assert hide(f"0x{PLAIN[:64].hex()} {PLAIN[:64].hex()}") == f"0x{PLAIN[:64].hex()} (hidden)"
    for secret in OWN.secret, OWN.secret[3:9], OWN.verifier, ISSUED.secret, ISSUED.verifier, ISSUED.text.encode():
        for value in secret, PLAIN[:5] + secret + PLAIN[:5]:
            assert hide(f"put a = 0x{value.hex()}") == "put a = 0x(hidden)"
    # Without the cluster's files, nothing shows that the value is no token.
    assert TokenRedactor([tmp_path / "deleted"], "").hide(f"0x{PLAIN.hex()}") == "0x(hidden)"


def test_what_may_be_a_part_of_an_issued_token_is_hidden_at_a_cut(tmp_path):
    shown = {
        f"0x{(PLAIN[:40] + ISSUED.secret)[:64].hex()}... (72 bytes)": f"0x{PLAIN[:33].hex()}(hidden)... (72 bytes)",
        f"0x{(PLAIN[:120] + ISSUED.secret).hex()}": f"0x{PLAIN[:97].hex()}(hidden)",
        f"0xff{ISSUED.text[:40].encode().hex()}... (65 bytes)": "0x(hidden)... (65 bytes)",
        f"'token: {ISSUED.text[:40]}... (71 bytes)'": "'token: (hidden)... (71 bytes)'",
        f"'{ISSUED.text[:20]}...{ISSUED.text[-20:]}'": "'(hidden)...(hidden)'",
    }
    hide = redactor_of_a_cluster(tmp_path, [ISSUED]).hide
    assert {text: hide(hide(text)) for text in shown} == shown
    assert list(map(redactor_of_a_cluster(tmp_path, []).hide, shown)) == list(shown)


def test_the_name_of_a_page_keeps_letters_of_any_script_and_has_no_token():
    assert failure_pages._file_stem("a.py::test_запись[sim]") == "test_запись-sim"
    assert failure_pages._file_stem(f"a.py::test_it[{'x' * 50}-{ISSUED.text}]") == f"test_it-{'x' * 50}-hidden"
    assert failure_pages._file_stem(f"a.py::test_{'鍵' * 100}") == f"test_{'鍵' * 31}"


@pytest.mark.parametrize(
    ("cpu_s", "real_s", "problem"),
    [(2, 100, None), (21, 21, "it took more than 20 s of CPU time"), (0, 121, "it took more than 120 s")],
    ids=["starved", "busy", "hung"],
)
def test_waiting_for_a_busy_machine_is_not_taken_for_a_slow_page(monkeypatch, cpu_s, real_s, problem):
    monkeypatch.setattr(failure_pages, "process_time", iter([0, cpu_s]).__next__)
    monkeypatch.setattr(failure_pages, "monotonic", iter([0, real_s]).__next__)
    page = {}
    with failure_pages._catching_page_errors(page):
        signal.raise_signal(signal.SIGALRM)
    assert page.get("problem") == problem


WORLDS = """
import pytest, trio
from pathlib import Path

async def test_fails(world):
    world.host("server", trio.sleep_forever)
    world.net.block("server", "test")
    world.net.unblock("server", "test")
    world.net.hosts["server"].pause()  # the pause
    await trio.sleep(1)
    try:
        assert False, "planned"
    finally:
        world.net.hosts["server"].kill()

async def test_passes(world):
    pass

@pytest.mark.xfail
async def test_expected(world):
    assert False

@pytest.mark.xfail(strict=True)
async def test_unexpected(world):
    pass

@pytest.fixture
def breaks(world):
    yield
    raise OSError("in the teardown")

async def test_teardown(world, breaks):
    pass

@pytest.mark.sim_sweep("disk")
async def test_swept(world):
    host = world.host("disk")
    await host.run(Path("note").write_text, "milk")
    host.crash()
    assert (host.folder / "note").exists(), "no UTF-8: \\ud83d"
"""


def pages_in(folder):
    return sorted(file.name for file in folder.glob("runs/**/*.html"))


@pytest.mark.slow
@pytest.mark.parametrize(
    "where", [(), ("-n", "2"), ("--sim-executor", "concurrent.futures:ThreadPoolExecutor"), ("--shrink",)], ids=str
)
def test_each_failed_function_gets_one_page_wherever_it_runs(tmp_path, where):
    # xdist cannot send pytest's own report if the assertion's message has a lone surrogate, with or without our plugin.
    tests = WORLDS.replace("\\ud83d", "") if "-n" in where else WORLDS
    output = run(tmp_path, tests, "--sim-seeds", "2", *where)
    names = [name.partition("-")[0] for name in pages_in(tmp_path)]
    assert names == ["test_fails", "test_swept", "test_teardown"], output
    assert f"are in {tmp_path / 'runs/shardkv-pages'} (3 written, 3 left out)" in output
    assert output.count("no page: an earlier failure of this test has ") == 3


@pytest.mark.slow
def test_the_page_of_a_world_names_its_faults_and_outlives_the_file_of_events(tmp_path):
    reports = failure_reports(run(tmp_path, WORLDS, "--sim-events", "events.html"))
    page = read_page(reports["test_fails"])
    assert "In force: server is paused." in page.words and "this cut ends: server cannot reach test" in page.words
    assert page.spans[3][::2] == ("step", f"4: server is paused ({line_of(WORLDS, 'the pause')})")
    assert "the test's cleanup begins" in page.words
    assert "--sim-points" in read_page(reports["test_swept"]).words
    assert '<tr data-at="0.0" data-group="">' in (events := (tmp_path / "events.html").read_text())
    assert 'class="bad"' not in events.partition("<tbody>")[2].partition("</tbody>")[0]


HEALED_AFTER_A_TIMEOUT = """
import pytest, trio

async def waits_behind_a_cut(world):
    world.host("server", trio.sleep_forever)
    world.net.block("server", "test")
    try:
        await trio.sleep_forever()
    finally:
        world.net.heal()

async def test_timeout(world):
    with trio.fail_after(5):
        await waits_behind_a_cut(world)

async def test_timeout_of_a_task(world):
    with trio.fail_after(5):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(waits_behind_a_cut, world)

async def test_later_failure(world):
    with pytest.raises(trio.TooSlowError), trio.fail_after(5):
        await waits_behind_a_cut(world)
    assert False
"""


@pytest.mark.slow
def test_a_cut_that_is_healed_as_a_timeout_strikes_was_in_force(tmp_path):
    reports = failure_reports(run(tmp_path, HEALED_AFTER_A_TIMEOUT))
    in_force = {name: "In force: the cut" in read_page(report).words for name, report in reports.items()}
    assert in_force == {"test_timeout": True, "test_timeout_of_a_task": True, "test_later_failure": False}


HEALED_BY_A_FIXTURE = """
import pytest, trio

@pytest.fixture
async def net(world):
    yield world.net
    await trio.sleep(1)
    world.net.heal()

async def test_world(world, net):
    world.host("server", trio.sleep_forever)
    net.block("server", "test")
    assert False

@pytest.fixture
async def cluster(shardkv_both):
    async with shardkv_both(ctrl_peers=1, groups=1, replicas=1, shards=1) as cluster:
        yield cluster
        cluster.heal()

async def test_cluster(cluster):
    cluster.isolate("server-1-0")
    assert False
"""


@pytest.mark.slow
def test_a_cut_that_a_fixture_heals_after_the_failure_was_in_force(tmp_path):
    reports = failure_reports(run(tmp_path, HEALED_BY_A_FIXTURE, "-k", "not [real"))
    assert "In force: the cut" in read_page(reports["test_world"]).words
    assert "In force: isolate server-1-0" in read_page(reports["test_cluster[sim]"]).words


TROUBLE = """
import pytest, signal, time, warnings
from unittest import mock
from shardkv.tools.common.page import Page
from shardkv.tools.pytest_plugin import failure_pages

failure_pages.MAX_PAGES_PER_RUN = 5
html = Page.html

def troubled(page):
    if "raises" in page.title:
        warnings.warn("a warning")
        raise OSError("no space")
    if "struck" in page.title:
        pytest.fail("Timeout")
    if "hangs" in page.title:
        with mock.patch.object(failure_pages, "monotonic", lambda: time.monotonic() + 120):
            signal.setitimer(signal.ITIMER_REAL, 0.01)  # the page's own alarm
            time.sleep(100)
    if "timeout" in page.title:
        time.sleep(0.6)
    return html(page)

Page.html = troubled
"""
TROUBLED = """
import signal

async def test_raises(world): assert False
async def test_struck(world): assert False
async def test_hangs(world): assert False

def test_timeout(world):
    signal.setitimer(signal.ITIMER_REAL, 0.5)  # pytest-timeout's alarm is due while the page is made
    assert False

async def test_fifth(world): assert False
async def test_sixth(world): assert False
def test_passes(): pass
"""


@pytest.mark.slow
def test_a_page_that_cannot_be_made_costs_one_line(tmp_path):
    output = run(tmp_path, TROUBLED, "--timeout=100", conftest=TROUBLE)
    assert re.search(r"= 6 failed, 1 passed in ", output), output
    assert {name: page_line(report) for name, report in failure_reports(output).items()} == {
        "test_raises": "no page: OSError: no space",
        "test_struck": "no page: Failed: Timeout",
        "test_hangs": "no page: it took more than 120 s",
        "test_timeout": str(tmp_path / "runs/shardkv-pages/test_timeout.html"),
        "test_fifth": str(tmp_path / "runs/shardkv-pages/test_fifth.html"),
        "test_sixth": "no page: a run makes at most 5",
    }
