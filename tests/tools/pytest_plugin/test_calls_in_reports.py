"""The calls of a failed test reach its report and its page, with real and with simulated peers."""

import re
from pathlib import Path

import pytest

from shardkv.places import TOKEN_FILE
from tests.support.inner_pytest import failure_reports, run_test_file
from tests.tools.page_contents import PageContents

SUITE = """
import pytest, shardkv

async def test_credit(shardkv_both):
    async with shardkv_both(ctrl_peers=1, groups=1, shards=1) as cluster, cluster.client() as kv:
        await kv.add("balance", 10)
        await cluster.leader(1)
        await kv.get("balance")
        for peer in cluster.addresses(1):
            await cluster.slow_disk(peer, 0.5)
        with pytest.raises(shardkv.Maybe):
            await kv.add("balance", 5, deadline_s=0.4)
        for peer in cluster.addresses(1):
            await cluster.heal_disk(peer)
        await kv.add("balance", 5)
        assert (await kv.get("balance")).value == b"15"
"""


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["sim", pytest.param("real", marks=pytest.mark.process)])
def test_a_call_that_raised_maybe_and_took_effect_is_named(tmp_path, kind):
    # On a busy machine, the short deadline can pass before a real leader has the write.
    suite = SUITE if kind == "sim" else re.sub(r"(?s)        for peer.*heal_disk\(peer\)\n", "", SUITE)
    output = run_test_file(
        tmp_path, suite + "        assert False\n", "-k", f"[{kind}", f"--basetemp={tmp_path / 'runs'}", others=True
    )
    (report,) = failure_reports(output).values()
    assert "its page" in report, report
    words = PageContents(Path(re.search("its page: (.*)", report)[1]).read_text()).words
    assert re.search(r"entry \d+: none → 10", words) and "test_suite.py:6" in words
    if kind == "sim":
        line = r"  add\(balance, 5, deadline_s=0.4\) at test_suite.py:12: took effect, entry \d+: 10 -> 15"
        assert re.search(rf"1 call raised Maybe, and took effect:\n{line}\nits page: ", report), report


REAL_SUITE = """
import sys, pytest, trio

pytestmark = pytest.mark.trio
SMALL = {"ctrl_peers": 1, "groups": 2, "replicas": 1, "shards": 2}

async def test_kvsrv_and_another_cluster(shardkv_cluster):
    async with shardkv_cluster(store="kvsrv", **SMALL) as cluster, cluster.client(deadline_s=60) as kv:
        token = (cluster.folder / "TOKEN_FILE").read_text().strip()[-64:]
        print(f"the token backwards: {token[::-1]}")
        for state in ("paid", "open"):
            await kv.put("a", f"{'x' * 100} {state} {token} {'x' * 221} {token}".encode())
        await kv.put("a", f"{'x' * 100} open {token} {'x' * 221} ...".encode())
        await cluster.controller_client().leave([2])
        async with shardkv_cluster(**SMALL | {"groups": 1}) as other, other.client(deadline_s=60) as other_kv:
            await other_kv.get("a", None)
        cluster.heal()
        assert False

async def test_rebuild(shardkv_cluster):
    async with shardkv_cluster(**SMALL) as cluster:
        await cluster.controller_client().leave([2])
        await cluster.kill("server-0-0")
        await cluster.wipe("server-0-0")
        await trio.run_process([sys.executable, "-m", "shardkv", "ctrl", "rebuild", "--dir", cluster.folder])
        await cluster.controller_client().move(0, 1)
        assert False
""".replace("TOKEN_FILE", TOKEN_FILE)


def report_and_page(folder, test):
    output = run_test_file(folder, REAL_SUITE, "-k", test, f"--basetemp={folder / 'runs'}", others=True)
    (report,) = failure_reports(output).values()
    assert "its page" in report, report
    return report, PageContents(Path(re.search("its page: (.*)", report)[1]).read_text()).words


@pytest.mark.slow
@pytest.mark.process
def test_a_page_has_the_changes_beside_a_kvsrv_but_no_token_and_no_other_cluster(tmp_path):
    report, words = report_and_page(tmp_path, "test_kvsrv")
    assert re.search(r"x paid \(hidden\) x+\.\.\. \(457 bytes\) → \.\.\.x+ open \(hidden\)", words)
    assert "not known: group 0 has no log that can be read" in words
    assert "This page lacks the test's 1 call to other clusters." in words
    token = re.search("the token backwards: ([0-9a-f]{64})", report)[1][::-1]
    assert f"x {token[:3]}" not in words and not any(token[at : at + 10] in words for at in range(55))


@pytest.mark.slow
@pytest.mark.process
def test_a_change_before_a_rebuild_is_not_said_to_have_no_entry(tmp_path):
    _, words = report_and_page(tmp_path, "test_rebuild")
    assert "not known: the controllers were rebuilt" in words and "no entry" not in words
    assert re.search(r"entry \d+: configuration: \d+ → \d+", words)
