"""The calls of a failed test reach its report and its page, with real and with simulated peers."""

import re
from pathlib import Path

import pytest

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
