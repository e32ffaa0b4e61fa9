"""The log browser of the page: what it contains, and its use in a real browser."""

from __future__ import annotations

import json
import os
import shutil
from collections.abc import Iterator
from hashlib import sha256
from pathlib import Path

import pytest

from shardkv.config import ShardConfig
from shardkv.raftlog.machine import encode_operations, plain
from shardkv.tools.common.failed_test import FailedTest
from shardkv.tools.inspect.cluster.scenario_record import RECORD_FILE, ScenarioRecord
from shardkv.tools.inspect.report import log_excerpt
from shardkv.tools.inspect.text.formatting import format_multiline
from shardkv.wire import protocol as p
from shardkv.wire.shard_copy import new_empty_shard_summary
from tests.support.chromium import Tab, chromium
from tests.support.disks import put_current_config, put_next_config
from tests.tools.inspect.helpers import browser_data, read_in_process, run
from tests.tools.inspect.incident_disks import outage_and_delete, write_group
from tests.tools.inspect.modelled_peer import make_modelled_log
from tests.tools.inspect.peer_builder import NOON_MS, PeerBuilder, command, commands, journal_record, noop

pytestmark = pytest.mark.usefixtures("reads_in_process")

EVIL = "</script><img/onerror=alert(1)>"
INSTALL = command(2, 2, p.Install(0, 1, new_empty_shard_summary(1)))


def page_of(folder: Path, *options: str) -> Path:
    run(folder, "--html", folder / "page.html", *options)
    return folder / "page.html"


def shop(folder: Path) -> Path:
    """Peer 2 was cut off after entry 6. Configuration 2 is in force from entry 6 on."""
    overwrite = plain(p.encode_command(p.Put(b"order", b"secret-new")))
    overwrite.token = b"admin"
    log = [
        INSTALL,
        command(3, 2, p.Put(b"order", b"secret\nold"), p.Put(EVIL.encode(), EVIL.encode())),
        command(4, 2, p.Transact((), tuple(p.SetStep(b"users/%03d" % n, b"secret %d" % n) for n in range(200)))),
        command(5, 2)._replace(data=encode_operations([overwrite])),
        command(6, 2, p.Put(b"order", b"secret-late", 0), p.Transact((), (p.AddStep(b"sum", 987654321),))),
    ]
    for peer in range(2):
        PeerBuilder(peer, [*log, noop(7, 3, 0), command(8, 3, p.Delete(b"order"))], 8).write(folder)
    PeerBuilder(2, [*log, command(7, 2, p.Put(b"stray", b"secret"))], 6).write(folder)
    one, two = (ShardConfig(num, (1,), {1: ("server-1-0", "server-1-1", "server-1-2")}) for num in (1, 2))
    changes = [
        (put_next_config(one, 0), 1),
        (put_current_config(one, 0), 25),
        (put_next_config(two, 1), 45),
        (put_current_config(two, 1), 55),
    ]
    PeerBuilder(
        0, [command(2 + n, 2, put, time_ms=NOON_MS + ms) for n, (put, ms) in enumerate(changes)], 5, gid=0
    ).write(folder)
    return folder


def test_the_values_before_and_after_are_those_of_a_model(tmp_path: Path) -> None:
    past = make_modelled_log(1)
    past.write(tmp_path, 20, past.last)
    held: dict[str, object] = {}
    entries = browser_data(page_of(tmp_path))[1]
    assert len(entries) == past.last
    for _, index, *_, operations in entries[3:]:
        for *_, (key,), ((before, after),) in operations:
            assert before == held.get(key, "no such key")
            held[key] = after
        wanted = sorted([version, format_multiline(value, 99), 0] for version, value in past.rows[index].values())
        assert sorted(row for row in held.values() if isinstance(row, list)) == wanted


@pytest.mark.slow
def test_a_redacted_page_has_keys_and_no_value(tmp_path: Path) -> None:
    shop(tmp_path)
    for options in ((), ("--redact-values",)):
        file = page_of(tmp_path, *options)
        for text in (file.read_text(), json.dumps(browser_data(file))):
            assert "stray" in text and ("secret" in text, "987654321" in text) == (not options, not options)
    assert run(tmp_path, "--redact-values")[0] == run("timeline", tmp_path, "--redact-values")[0] == 2


@pytest.mark.parametrize("has_failed_test", [False, True])
def test_a_page_hides_the_tokens_in_keys_and_values(tmp_path: Path, has_failed_test: bool) -> None:
    token, digest = (sha256(word).hexdigest() for word in (b"token", b"an ordinary value"))
    (tmp_path / "admin.token").write_text(token)
    if has_failed_test:
        failure = FailedTest("test_shop", "AssertionError", "", "pytest", "", "", {})
        (tmp_path / RECORD_FILE).write_text(ScenarioRecord(NOON_MS, failure=failure).as_json())
    puts = p.Put(f"of/{token}".encode(), bytes.fromhex(token)), p.Put(digest.encode(), token.encode())
    peer = PeerBuilder(0, [INSTALL, command(3, 2, *puts)], 3).write(tmp_path)
    for words in (tmp_path,), ("timeline", tmp_path), (peer, "--redact-values"):
        run(*words, "--html", file := tmp_path / "page.html")
        shown = file.read_text() + json.dumps(browser_data(file))
        assert "of/(hidden)" in shown and token[:16] not in shown
        assert (digest in shown) != has_failed_test  # which may have issued that as a token
        file.unlink()


@pytest.mark.parametrize("path", ["link", "cluster/{peer}/log/.."])
def test_a_page_hides_the_token_by_whichever_path_the_peer_is_named(tmp_path: Path, path: str) -> None:
    token = sha256(b"token").hexdigest()
    (cluster := tmp_path / "cluster").mkdir()
    (cluster / "admin.token").write_text(token)
    peer = PeerBuilder(0, [INSTALL, command(3, 2, p.Put(f"of/{token}".encode(), b""))], 3).write(cluster)
    (tmp_path / "link").symlink_to(peer)
    run(tmp_path / path.format(peer=peer.name), "--html", file := tmp_path / "page.html")
    assert "of/(hidden)" in json.dumps(browser_data(file))


def test_a_pipe_with_the_name_of_a_token_file_is_not_waited_for(tmp_path: Path) -> None:
    os.mkfifo(tmp_path / "admin.token")
    run(PeerBuilder(0, [INSTALL], 2).write(tmp_path), "--html", file := tmp_path / "page.html")
    assert browser_data(file)


def test_a_redacted_page_does_not_quote_an_undecodable_command(tmp_path: Path) -> None:
    PeerBuilder(0, [command(2, 2)._replace(data=encode_operations([plain(b"\x46secret")]))], 2, gid=0).write(tmp_path)
    for options in ((), ("--redact-values",)):
        outcome = browser_data(page_of(tmp_path, *options))[1][-1][-1][0][4]
        assert outcome.startswith("refused: BAD_REQUEST") and ("secret" in outcome) == (not options)


@pytest.mark.parametrize(("limit", "most"), [("NEWEST_OPERATIONS_LISTED", 10), ("MAX_EXCERPT_JSON_CHARS", 1500)])
def test_the_page_says_what_it_leaves_out(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, limit: str, most: int
) -> None:
    monkeypatch.setattr(log_excerpt, limit, most)
    past = make_modelled_log(1)
    shutil.rmtree(past.write(tmp_path, 20, past.last, compact=5) / "state")
    rest, entries = browser_data(page_of(tmp_path))
    assert entries and [entry[1] for entry in entries] == list(range(past.last + 1))[-len(entries) :]
    limits = " ".join(rest["limits"])
    assert f"the newest {len(entries)} of 28 entries" in limits and "1..5 are compacted" in limits and "state" in limits


@pytest.mark.process
def test_compacted_entries_come_from_the_kept_past(used_disks) -> None:
    folder = used_disks.folder
    entries = [entry for entry in browser_data(page_of(folder))[1] if entry[0] == 1 and entry[4] == "yes"]
    assert [entry[1] for entry in entries] == list(range(1, len(entries) + 1))
    assert all(outcome is not None for entry in entries for *_, outcome, _, _ in entry[-1])
    whole = run("log", folder, "--group", 1, "--json")[1].splitlines()
    assert run("log", folder, "--group", 1, "--json", "--last", len(whole) - 5)[1].splitlines() == whole[5:]
    peer = folder / entries[0][6][-1]
    firsts = [json.loads(run("log", peer, "--json", "--limit", 1, *words)[1])["index"] for words in ([], ["--from", 1])]
    assert firsts[0] > firsts[1] == 1


# --- in Chromium -----------------------------------------------------------------------------------------------------


@pytest.fixture(scope="module")
def shared_tab(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Tab]:
    """Starting the browser takes longer than a test."""
    with chromium(tmp_path_factory.mktemp("profile")) as found:
        yield found


@pytest.fixture
def tab(shared_tab: Tab) -> Iterator[Tab]:
    yield shared_tab
    reported = shared_tab.event_params
    errors = reported("Runtime.exceptionThrown") + reported("Runtime.consoleAPICalled")
    requests = reported("Network.requestWillBeSent")
    shared_tab.renew()
    assert not errors
    assert len(requests) == 1, "only the file itself"


def choose(tab: Tab, name: str, value: str) -> None:
    tab.click("#reset")
    tab.value(f"by({name!r}).value = {value!r}; by({name!r}).dispatchEvent(new Event('input'))")


@pytest.mark.system
def test_entries_are_found_and_explained(tab: Tab, tmp_path: Path) -> None:
    tab.open(page_of(shop(tmp_path)))
    choose(tab, "key", "stray")
    assert "never committed" in tab.text("#details") and "Differs on server-1-0 server-1-1" in tab.text("#details")
    choose(tab, "author", "the operator")
    details = tab.text("#details")
    assert "Before secret old version 1 After secret-new version 2" in details and "Outcome done" in details
    assert "In force configuration 1 group 1: shards 0 Changing to configuration 2" in details
    tab.click("#details button")
    assert tab.text("#matches").startswith("4 of")
    tab.press("ArrowDown")
    assert all(text in tab.text("#details") for text in ("refused", "After unchanged", "In force configuration 2"))
    tab.click("#op-3")
    assert "After no such key Peers Stored on server-1-0 server-1-1 Missing on server-1-2" in tab.text("#details")
    for name, value, count in (("kind", "delete", 1), ("kind", "put", 6), ("key", "users/", 0), ("key", "users/*", 1)):
        choose(tab, name, value)
        assert tab.text("#matches").startswith(f"{count} of")
    tab.click("#reset")
    tab.press("/", *"users/177")
    assert 'users/177 = "secret 177"' in tab.text("#list") and "After secret 177" in tab.text("#details")
    choose(tab, "key", EVIL)
    assert tab.text("#details").count(EVIL) == 4 and tab.value("document.images.length") == 0
    tab.click("[role=tab]:last-child")
    tab.click("[data-entries]")
    assert tab.text("#details h3") == "Group 0, entry 3"


@pytest.mark.system
def test_the_key_filter_finds_keys_that_are_shown_in_quotes_or_hex(tab: Tab, tmp_path: Path) -> None:
    keys = [b"a/\n", b"a/\xff", b"a/it's", b"0x612f", b"0xff", b"0x00", b"\0", b"a/*"]
    PeerBuilder(0, [INSTALL, command(3, 2, *(p.Put(key, b"0x00") for key in keys))], 3).write(tmp_path)
    PeerBuilder(0, [command(2, 2, put_current_config(ShardConfig(1, (1,), {1: ("server-1-0",)}), 0))], 2, gid=0).write(
        tmp_path
    )
    tab.open(page_of(tmp_path))
    choose(tab, "key", "a/*")
    tab.click("#details button")
    assert tab.text("#matches").startswith("1 of") and "After '0x00'" in tab.text("#details")
    single = ["0xff", "0xf*", "0x00", "'0x00'", "0x612fff", r"'a/it'\''s'", "a/it's", r"$'a/\n'"]
    for typed, count in {"a/*": 4, "a/": 0, **dict.fromkeys(single, 1)}.items():
        choose(tab, "key", typed)
        assert tab.text("#matches").startswith(f"{count} of"), typed


@pytest.mark.system
def test_of_a_long_log_only_the_visible_rows_are_drawn(tab: Tab, tmp_path: Path) -> None:
    tab.open(page_of(PeerBuilder(0, commands(2, 3000, 2), 3000, gid=0).write(tmp_path).parent))
    assert tab.text("#matches") == "3,000 of 3,000 operations" and "put key = 3000" in tab.text("#list")
    tab.press("k", "Home", "j")
    assert "put key = 2 done" in tab.text("#list [aria-selected=true]")
    assert tab.value("document.querySelectorAll('*').length") < 1000


@pytest.mark.system
def test_the_chart_comes_first_and_a_key_is_listed_without_events_unless_they_are_wanted(
    tab: Tab, tmp_path: Path
) -> None:
    journal = [journal_record(0, "start", 1), journal_record(5, "leader", 2, 0), journal_record(100, "stop", 2)]
    PeerBuilder(0, [INSTALL, command(3, 2, p.Put(b"order", b"1"))], 3, journal=journal).write(tmp_path)
    tab.open(page_of(tmp_path))
    assert (tab.text("#chart h2"), tab.text("#bar [aria-selected=true]")) == ("Peers over time", "Log")
    counts = "[all('#list .op').length, all('#list .event').length, by('story').offsetWidth > 0]"
    assert tab.value(counts) == [6, 3, False]
    choose(tab, "key", "order")
    assert tab.value(counts) == [1, 0, True]
    tab.click("#events")
    assert tab.value(counts) == [4, 3, True]


@pytest.mark.system
def test_events_stand_between_the_entries_and_the_chart_chooses_a_range(tab: Tab, tmp_path: Path) -> None:
    journal = [
        journal_record(0, "start", 1),
        journal_record(5, "leader", 2, 0),
        journal_record(44, "start", 2, boot=2),
        journal_record(48, "leader", 3, 0, 2),
    ]
    log = [noop(2, 2, 0), *commands(3, 4, 2), noop(5, 3, 0, 2), *commands(6, 7, 3)]
    PeerBuilder(0, log, 7, gid=0, journal=[*journal, journal_record(100, "stop", 3, boot=2)]).write(tmp_path)
    tab.open(page_of(tmp_path))
    listed = "all('#list .op').map(({children}) => children[2].textContent || children[4].textContent).join(' ')"
    assert tab.value(listed) == (everything := "1 start election 2 3 4 crash start election 5 6 7 stop")
    assert "1 crash on 1 of 1 peer, and 2 elections" in tab.text("#about-verdict")
    assert "22:13:20.040" in tab.text(".timed .ticks") and "22:13:20.030" in tab.text("#op-4")
    tab.click("#op-6")
    assert "server-0-0 is last seen here; it crashed or was killed" in tab.text("#details")
    tab.drag(".timed .ticks", 0.65, 0.35)
    assert (tab.value(listed), tab.text("#range")) == ("4 crash start election 5 6", "22:13:20.035 to 22:13:20.065 ✕")
    tab.click("#range")
    assert tab.value(listed) == everything


@pytest.mark.system
def test_one_selection_drives_all_panes_and_lives_in_the_url(tab: Tab, tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr(log_excerpt, "NEWEST_OPERATIONS_LISTED", 10)
    with read_in_process():
        file = page_of(outage_and_delete(tmp_path, EVIL.encode() + b"/"))
    tab.resize(1440, 900)
    tab.open(file)
    assert tab.text("h1") == "Group 1 was down for at least 15.0 s. One or more clients deleted 300 keys."
    assert "at least 15.0 s" in tab.text("#detail") and "steps down" in tab.text("#list")
    assert tab.value("[document.documentElement.scrollWidth, document.documentElement.scrollHeight]") == [1440, 900]
    assert tab.value("all('.pinned path').every((bars) => bars.getBBox().height > 0)")
    tab.click(".card[data-item=incident-2]")
    assert "shardkv inspect undo" in tab.text("#detail") and "on 100 keys" in tab.text("#list")
    assert EVIL in tab.text("#detail") and tab.value("document.images.length") == 0
    tab.press("n")
    width = "document.querySelector('.band').offsetWidth"
    before = tab.value(width)
    tab.press("z")
    assert tab.value(width) > 2 * before
    tab.press("Escape")
    tab.drag(".timed .ticks", 0.9, 0.999)
    assert "order/199" in tab.text("#list") and "Incident" not in tab.text("#list")
    tab.press("/", *"order/195")
    tab.click("#op-0")
    assert "Key order/195 Before no such key After paid" in (details := tab.text("#detail"))
    fragment = tab.value("location.hash")
    tab.open(Path(shutil.copy(file, tmp_path / "copy.html")), fragment)
    assert (tab.text("#detail"), tab.text("#matches")[:4]) == (details, "1 of")
    tab.press("Escape", "/", *"order/150")
    assert "not listed or searched. `shardkv inspect log" in tab.text("#detail")
    tab.resize(400, 800)
    assert tab.value("drawView(), document.documentElement.scrollWidth") <= 400
    tab.open(file, "#item=bar-length&range=x_1&zoom=5_5&tab=%3Cimg%3E&at=x")
    assert "order/199" in tab.text("#list")


@pytest.mark.system
def test_a_search_finds_the_text_in_a_value_with_a_control_character(tab: Tab, tmp_path: Path) -> None:
    with read_in_process():
        file = page_of(write_group(tmp_path, [(10, p.Put(b"a", b"needle\x01")), (20, p.Put(b"b", b"hay\x01"))]))
    tab.open(file)
    tab.press("/", *"needle")
    assert tab.text("#matches").startswith("1 of")


@pytest.mark.system
def test_a_small_window_shows_the_peers_of_the_selected_incident(tab: Tab, tmp_path: Path) -> None:
    with read_in_process():
        file = page_of(outage_and_delete(tmp_path))
    tab.resize(1366, 560)
    tab.open(file)
    last_lane = "all('#chart .lane').at(-1).getBoundingClientRect().bottom"
    assert tab.value(f"by('chart').scrollTop > 0 && {last_lane} <= by('chart').getBoundingClientRect().bottom")
    assert "300 delete requests" in tab.text(".pinned")
