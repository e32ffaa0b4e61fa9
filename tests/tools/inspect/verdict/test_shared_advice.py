"""A cause and its advice are printed once, and the verdict on a rolled-back cluster fits a small terminal."""

from __future__ import annotations

import json
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from shardkv.raftlog.codec import dumps
from shardkv.raftlog.storage import LOG_TABLES, JournalRecord, write_journal
from shardkv.store.lmdb_engine import LmdbEngine
from shardkv.tools.cli.inspect.verdict_commands import _wrap_line
from shardkv.tools.inspect.checks.findings import Finding, Verdict
from shardkv.tools.inspect.checks.incident import Incident
from shardkv.tools.inspect.report.verdict_page import VerdictWithMassWrites
from shardkv.tools.inspect.report.verdict_text import verdict_lines
from shardkv.tools.inspect.verdict.run_checks import judge
from shardkv.wire.protocol import Put
from tests.support.disks import start_event, write_event_log
from tests.tools.inspect.helpers import run
from tests.tools.inspect.incident_disks import write_group
from tests.tools.inspect.peer_builder import NOON_MS, journal_record

pytestmark = pytest.mark.usefixtures("reads_in_process")

START, STOP = journal_record(0, "start", 1), journal_record(40, "stop", 2)
STARTED, STOPPED = start_event(1, 1, term=1), {"event": "stopped"}
SECOND_RUN = [start_event(101, 2), STOPPED | {"time": NOON_MS + 140}]


def write_six_peers(folder: Path, journal: list[JournalRecord], *events: dict[str, Any]) -> None:
    write_group(folder, [(10, Put(b"key", b"value"))], [()] * 3)
    for peer in list(folder.glob("server-*")):
        with closing(LmdbEngine.open(peer / "log", LOG_TABLES, None)) as log, log.write() as txn:
            write_journal(txn, journal)
            txn.put("meta", b"boot", dumps(journal[-1].boot))
        write_event_log(folder, peer.name, *events)


@pytest.mark.parametrize(
    ("journal", "events", "leaders", "title", "findings"),
    [
        ([START, STOP], SECOND_RUN, (), "FAULT  all 6 peers went back in time", 6),
        ([START, journal_record(200, "start", 2, boot=2)], [*SECOND_RUN, start_event(201, 2)], (), "FAULT  all 6", 2),
        ([START], [], (), "NOT CHECKED  all 6 peers may have gone back in time", 2),
        ([START], [], ("server-0-1", "server-1-0"), "FAULT  server-0-1 and server-1-0 went back in time", 4),
    ],
    ids=["cold copies", "started on them", "snapshots", "snapshots from before a hand-over"],
)
def test_the_verdict_on_six_old_peers_fits_24_rows_of_80_columns(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    journal: list[JournalRecord],
    events: list[dict[str, Any]],
    leaders: tuple[str, ...],
    title: str,
    findings: int,
) -> None:
    monkeypatch.chdir(tmp_path)
    write_six_peers(folder := Path("shardkv-data"), journal, STARTED, STOPPED, *events)
    for name in leaders:
        write_event_log(folder, name, STARTED, {"event": "leader", "term": 3}, STOPPED)
    out = run(folder)[1]
    assert f"\n{title}" in out and out.count("likely cause:") == 1
    assert ("out of logs/" in out) == ("Do not gather those lines again." in out)
    listed = json.loads(run(folder, "--json")[1])["findings"]
    assert sum(bool(found["cause"] and found["advice"]) for found in listed) == findings
    whole = run(folder, "--html", "page.html")[1]
    assert all(evidence in whole for found in listed for evidence in found["evidence"]) and "last entry" in whole

    monkeypatch.setenv("COLUMNS", "80")
    with monkeypatch.context() as terminal:
        terminal.setattr("sys.stdout.isatty", lambda: True)
        rows = "\n".join(map(_wrap_line, out.splitlines())).splitlines()
    assert len(rows) <= 24 and max(map(len, rows)) <= 80


def test_the_brief_verdict_keeps_an_outage_that_has_not_ended(tmp_path: Path) -> None:
    write_six_peers(tmp_path, [START], STARTED, STOPPED)
    over = Incident("outage", "The controllers were down", "", (0,))
    lasting = Incident("outage", "Group 1 is down now", "", (1,), ongoing=True)
    verdict = replace(judge([tmp_path]), incidents=(over, lasting))
    lines = list(verdict_lines(verdict, "shardkv inspect DIR --html FILE"))
    assert "NOT CHECKED  all 6 peers may have gone back in time" in lines
    assert [line for line in lines if line.startswith("incident")] == ["incident  Group 1 is down now"]


def died(name: str, advice: str, cause: str = "a full disk") -> Finding:
    return Finding("fault", "died", name, f"{name} has ended", (name,), (f"the file of {name}",), cause, advice)


def test_peers_that_share_their_advice_keep_their_own_text_and_evidence() -> None:
    names = ("server-1-1", "server-1-2")
    first, second = (died(name, f"Start {name} beside server-1-10.") for name in names)
    verdict = Verdict("faulty", None, None, (), (first, died("server-1-3", "Start server-1-3.", "a bug"), second))
    advice = "For each of server-1-1 and server-1-2, with its name for NAME: Start NAME beside server-1-10."
    assert list(verdict_lines(verdict))[2:13] == [
        "FAULT  server-1-1 has ended",
        "  evidence:     the file of server-1-1",
        "FAULT  server-1-2 has ended",
        "  evidence:     the file of server-1-2",
        "  likely cause: a full disk",
        f"  what to do:   {advice}",
        "",
        "FAULT  server-1-3 has ended",
        "  evidence:     the file of server-1-3",
        "  likely cause: a bug",
        "  what to do:   Start server-1-3.",
    ]
    on_page = [
        text
        for note in VerdictWithMassWrites(verdict, []).page().notes
        for label, text in note.details
        if label == "what to do"
    ]
    assert on_page == [advice, "Start server-1-3."]
