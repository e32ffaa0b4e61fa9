"""On disks with a long history, `inspect` reads all that is left, and says what is gone."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from shardkv.raftlog.storage import MAX_JOURNAL_LINES
from shardkv.tools.inspect.text.formatting import format_time
from shardkv.wire.protocol import Put
from tests.tools.inspect.helpers import run
from tests.tools.inspect.incident_disks import write_group
from tests.tools.inspect.peer_builder import NOON_MS, journal_record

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
    assert code == 0 and out.startswith("Fine: everything was seen")
    assert f"is in force. {TRIMMED}\nWhat is left of the journals records 4 crashes: 4 of server-1-0.\n" in out
    assert TRIMMED in (tmp_path / "page.html").read_text()
    code, out, err = run(tmp_path, "--json")
    assert (code, err) == (0, f"{TRIMMED}\n") and "trimmed" not in out and not json.loads(out)["findings"]


def test_a_journal_that_has_room_left_is_not_called_trimmed(tmp_path: Path) -> None:
    write_restarted_peer(tmp_path, MAX_JOURNAL_LINES - 1)
    out = run(tmp_path)[1]
    assert "trimmed" not in out and "\nThe journals record 4 crashes" in out
