"""On disks with a long history, `inspect` reads all that is left, and says what is gone."""

from __future__ import annotations

import json
from itertools import product
from pathlib import Path

import pytest

from shardkv import disks
from shardkv.config import ShardConfig
from shardkv.ctrler.api import PastConfig
from shardkv.ctrler.config_store import NEXT_CHANGE_KEY, Change, config_key, pack_change, pack_past_config
from shardkv.raftlog.storage import MAX_JOURNAL_LINES
from shardkv.tools.inspect.text.formatting import format_time
from shardkv.wire.protocol import Freeze, Install, Put
from shardkv.wire.shard_copy import new_empty_shard_summary
from tests.support.disks import fault_findings, put_current_config
from tests.tools.inspect.helpers import run
from tests.tools.inspect.incident_disks import write_group
from tests.tools.inspect.peer_builder import NOON_MS, PeerBuilder, command, journal_record

pytestmark = pytest.mark.usefixtures("reads_in_process")


def write_restarted_peer(folder: Path, lines: int) -> None:
    """Write a healthy cluster. Peer 0 of group 1 wrote `lines` journal lines, one a second, and crashed after every
    1,000."""
    journal = [
        journal_record(1000 * n, "alive" if n % 1000 else "start", 2, boot=1 + n // 1000) for n in range(lines - 1)
    ]
    journal.append(journal_record(1000 * lines, "stop", 2, boot=journal[-1].boot))
    write_group(folder, [(10, Put(b"key", b"value"))], [journal, (), ()])


TRIMMED = (
    "The journal of server-1-0 is trimmed to the last 4,096 events, so crashes, elections and outages before "
    f"{format_time(NOON_MS + 2_000_000)} may be missing."
)


@pytest.mark.medium
def test_a_healthy_cluster_with_a_trimmed_journal_is_fine_and_the_verdict_says_how_far_it_reaches(
    tmp_path: Path,
) -> None:
    write_restarted_peer(tmp_path, MAX_JOURNAL_LINES + 2000)
    code, out, _ = run(tmp_path, "--html", tmp_path / "page.html")
    assert code == 0 and out.startswith("Fine: the disks that were read show no loss.")
    assert f"may not show. {TRIMMED}\nWhat is left of the journals records 4 crashes: 4 of server-1-0.\n" in out
    assert TRIMMED in (tmp_path / "page.html").read_text()
    code, out, err = run(tmp_path, "--json")
    assert (code, err) == (0, f"{TRIMMED}\n") and "trimmed" not in out and not json.loads(out)["findings"]


def test_a_journal_that_has_room_left_is_not_called_trimmed(tmp_path: Path) -> None:
    write_restarted_peer(tmp_path, MAX_JOURNAL_LINES - 1)
    out = run(tmp_path)[1]
    assert "trimmed" not in out and "\nThe journals record 4 crashes" in out


@pytest.mark.medium
def test_the_timeline_and_info_say_that_a_journal_is_trimmed(tmp_path: Path) -> None:
    write_restarted_peer(tmp_path, MAX_JOURNAL_LINES + 2000)
    code, _, err = run("timeline", tmp_path)
    assert code == 0 and TRIMMED in err
    assert "trimmed" not in run("timeline", tmp_path, "--group", 0)[2]
    assert "trimmed" not in run("timeline", tmp_path, "--since", format_time(NOON_MS + 2_000_001) + " UTC")[2]
    assert "its disk records the last 5 of 7 starts" in run("info", tmp_path / "server-1-0")[1]
    assert any(TRIMMED in note for note in disks.open(tmp_path).timeline().notes)


@pytest.mark.medium
def test_the_page_says_that_it_lacks_the_record_of_a_test(tmp_path: Path) -> None:
    write_restarted_peer(tmp_path, 2)
    page, doubt = tmp_path / "page.html", "test.json cannot be read, is invalid or is larger than 32 MiB"
    assert run(tmp_path, "--html", page)[0] == 0 and doubt not in page.read_text()
    (tmp_path / "test.json").write_text("{")
    assert run(tmp_path, "--html", page)[0] == 0 and doubt in page.read_text()


@pytest.mark.medium
@pytest.mark.parametrize("is_old_copy", [False, True])
def test_a_group_from_before_a_move_is_found_however_many_changes_have_followed(
    tmp_path: Path, is_old_copy: bool
) -> None:
    """Change 2 moves the only shard from group 1 to group 2. No later change moves anything."""
    puts = []
    for num in range(1, 266):
        config = ShardConfig(num, (min(num, 2),), {gid: (f"server-{gid}-0",) for gid in (1, 2)})
        puts.append(Put(config_key(num).encode(), pack_past_config(PastConfig(config, b"", NOON_MS, NOON_MS)), 0))
    steps = {
        0: [*puts, Put(NEXT_CHANGE_KEY.encode(), pack_change(Change(config)), 0), put_current_config(config, 0)],
        1: [Install(0, 1, new_empty_shard_summary(1)), *[Freeze(0, 2, 2, ("server-2-0",))] * (not is_old_copy)],
        2: [Install(0, 2, new_empty_shard_summary(1))],
    }
    for gid, peer in product(steps, range(3)):
        entries = [command(index, 2, step) for index, step in enumerate(steps[gid], 2)]
        PeerBuilder(peer, entries, len(entries) + 1, gid=gid).write(tmp_path)
    assert fault_findings(tmp_path) == [("old-group", ("server-1-0", "server-1-1", "server-1-2"))] * is_old_copy
