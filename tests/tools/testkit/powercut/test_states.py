"""Which crash states are looked at: enough to find each of the planted mistakes of a small program."""

from __future__ import annotations

import shutil
import tempfile
from types import SimpleNamespace

import pytest

from shardkv.tools.testkit.powercut.campaign import (
    CHECK_ROOM_BYTES,
    LOSSLESS_STATES_PER_ROUND,
    CrashStateId,
    RecordedProgram,
    candidate_states,
    cuts_covering_all_crash_states,
    describe_unmodelled_states,
    prioritize_states,
    run_campaign,
)
from shardkv.tools.testkit.powercut.disk import BEGIN, ROOT_NODE, Disk, NameChanges, ProgramOutputMark, Recording, Tree
from shardkv.tools.testkit.powercut.program import OutputTracker
from shardkv.tools.testkit.powercut.rules import MAX_TORN_LENGTHS, TOO_MANY_STATES_REMARK
from tests.tools.testkit.powercut.manual_recording import SECTOR, ManualRecording, sector


def saver(*, file_synced: bool = True, name_synced: bool = True, marked_last: bool = True) -> Recording:
    """A program that saves a document of three sectors as one should: write it aside, sync, rename, sync the directory;
    then it says so. Or with one step left out."""
    tape = ManualRecording()
    for letter in "ab":
        file = tape.file("new")
        if not marked_last:
            tape.mark(letter)
        tape.write(file, 0, sector(letter) * 3)
        if file_synced:
            tape.sync(file)
        tape.rename("new", "document", file)
        if name_synced:
            tape.sync(ROOT_NODE)
        if marked_last:
            tape.mark(letter)
    return tape.recording()


def broken(recording: Recording, seed: int = 1) -> list[CrashStateId]:
    """The states in which the document is torn, or older than what was said to be saved."""
    disk, at, said, found = Disk(), 0, "", []
    for state in sorted(prioritize_states(recording, seed)):
        for step in recording.steps[at : state.cut]:
            disk.apply_step(step)
            said = getattr(step.action, "text", said)
        at = state.cut
        if not _good(disk.surviving_tree(state.surviving_versions(disk, recording, seed)), said):
            found.append(state)
    return found


def _good(tree: Tree, said: str) -> bool:
    there = tree.entries.get("document")
    allowed = {"": (None, b"a", b"b"), "a": (b"a", b"b"), "b": (b"b",)}[said]
    if there is None:
        return None in allowed
    return any(letter is not None and there.data == letter * 3 * SECTOR for letter in allowed)


def test_a_program_that_saves_as_one_should_has_no_bad_state() -> None:
    assert broken(saver()) == []


@pytest.mark.parametrize("left_out", ["file_synced", "name_synced", "marked_last"])
def test_each_step_that_is_left_out_is_found(left_out: str) -> None:
    assert broken(saver(**{left_out: False}))


def test_the_power_is_not_cut_between_the_two_names_of_a_rename() -> None:
    tape = ManualRecording()
    folder, file = tape.directory("d"), tape.file("a")
    tape.call(NameChanges(folder, (("b", file),), ROOT_NODE), NameChanges(ROOT_NODE, (("a", None),), folder))
    recording, disk, at = tape.recording(), Disk(), 0
    for state in sorted(candidate_states(recording)):
        for step in recording.steps[at : state.cut]:
            disk.apply_step(step)
        at = state.cut
        found = set(disk.surviving_tree(state.surviving_versions(disk, recording, 1)).entries)
        assert not {"a", "d/b"} <= found, state


def test_a_write_over_the_document_in_place_is_found_torn() -> None:
    tape = ManualRecording()
    file = tape.file("document")
    tape.write(file, 0, sector("a") * 3)
    tape.sync(file)
    tape.sync(ROOT_NODE)
    tape.mark("a")
    tape.write(file, 0, sector("b") * 3)
    tape.sync(file)
    kinds = {state.kind for state in broken(tape.recording())}
    assert {"torn", "lost", "only", "mixed"} <= kinds


def test_every_prefix_and_every_single_loss_is_among_the_candidates() -> None:
    recording = saver()
    found = set(candidate_states(recording))
    disk = Disk()
    for at, step in enumerate(recording.steps):
        disk.apply_step(step)
        if step.action.__class__.__name__ == "Write" and step.moment.name == "BEGIN":
            assert CrashStateId(at + 1, "all") in found
            assert {CrashStateId(at + 1, "torn", 1), CrashStateId(at + 1, "torn", 2)} <= found
        if step.action.__class__.__name__ == "Sync" and step.moment.name == "BEGIN" and len(disk.loss_units()) > 1:
            assert {
                CrashStateId(at + 1, kind, n) for n in range(len(disk.loss_units())) for kind in ("lost", "only")
            } <= found


def test_the_seed_decides_the_order_and_names_say_the_state() -> None:
    recording = saver()
    assert prioritize_states(recording, 5) == prioritize_states(recording, 5) != prioritize_states(recording, 6)
    assert sorted(prioritize_states(recording, 5)) == sorted(candidate_states(recording))
    for state in candidate_states(recording):
        assert CrashStateId.parse(str(state)) == state
    with pytest.raises(ValueError, match="names no state"):
        CrashStateId.parse("12:gone:3")


@pytest.mark.parametrize(("kind", "count"), [("lost", 3), ("only", 3), ("torn", 3), ("every", 8)])
def test_a_number_beyond_the_last_state_is_not_taken_for_another_state(kind: str, count: int) -> None:
    tape = ManualRecording()
    file = tape.file("document")
    tape.write(file, 0, sector("a") * 3)
    tape.sync(file)
    tape.sync(ROOT_NODE)
    tape.write(file, 0, sector("b") * 3)
    recording, disk = tape.recording(), Disk()
    for step in recording.steps:
        disk.apply_step(step)
    cut = len(recording.steps)
    assert CrashStateId(cut, kind, count - 1).surviving_versions(disk, recording, 1)
    with pytest.raises(ValueError, match=f"{cut}:{kind}:{count}: .*only {count} "):
        CrashStateId(cut, kind, count).surviving_versions(disk, recording, 1)


def test_the_moments_at_which_something_is_owed_come_in_the_first_turns() -> None:
    recording = saver()
    cuts = [
        at
        for at, step in enumerate(recording.steps, 1)
        if isinstance(step.action, ProgramOutputMark) and step.moment is BEGIN
    ]
    first = prioritize_states(recording, 1, {f"mark {cut}": [cut] for cut in cuts})
    assert {state.cut for state in first[: LOSSLESS_STATES_PER_ROUND + 6 + len(cuts)]} >= set(cuts)
    assert sorted(first) == sorted(candidate_states(recording))


@pytest.mark.parametrize("states", [63, 64])
def test_a_campaign_is_complete_only_with_every_combination_also_after_the_last_call(states: int) -> None:
    tape, found = ManualRecording(), set()
    for name in "abcdef":
        tape.file(name)

    class Check:
        def find_problems(self, root, owed):
            found.add("".join(sorted(path.name for path in root.iterdir())))
            return []

        def close(self):
            pass

    report = run_campaign(
        RecordedProgram("names", 1, tape.recording(), OutputTracker, Check), seed=1, states=states, jobs=1
    )
    assert report.complete == (len(found) == 64) == (states == 64)
    assert {"f", "bcdef"} <= found


def appending(sectors: int) -> ManualRecording:
    tape = ManualRecording()
    file = tape.file("log")
    tape.sync(ROOT_NODE)
    tape.write(file, 0, sector("a") * sectors)
    return tape


def test_a_small_sample_cuts_a_large_append_short_and_the_lengths_are_bounded() -> None:
    tape = appending(4 * MAX_TORN_LENGTHS)
    recording, disk = tape.recording(), tape.disk()
    state = next(state for state in prioritize_states(recording, 1)[:12] if state.kind == "short")
    data, size_bytes = disk.surviving_tree(state.surviving_versions(disk, recording, 1)).entries["log"]
    assert data == b"a" * size_bytes and 0 < size_bytes < 4 * MAX_TORN_LENGTHS * SECTOR
    assert max(disk.loss_units().values()) < 2 * MAX_TORN_LENGTHS and describe_unmodelled_states(recording) == [
        TOO_MANY_STATES_REMARK
    ]
    assert describe_unmodelled_states(Recording("disk", recording.steps, before=len(recording.steps))) == []


def test_sectors_beyond_the_end_of_a_file_do_not_use_up_the_limit() -> None:
    assert max(cuts_covering_all_crash_states(appending(8).recording(), 1000).values()) == 2**9 - 1


@pytest.mark.linux("/dev/shm")
@pytest.mark.parametrize(
    ("jobs", "spare_bytes", "is_in_memory"), [(1, SECTOR, False), (1, 1 << 20, True), (2, 1 << 20, False)]
)
def test_states_go_to_dev_shm_only_if_it_has_room_for_all_jobs(monkeypatch, tmp_path, jobs, spare_bytes, is_in_memory):
    roots = []
    check = SimpleNamespace(find_problems=lambda root, owed: roots.append(root) or [], close=int)
    monkeypatch.setattr(shutil, "disk_usage", lambda path: SimpleNamespace(free=CHECK_ROOM_BYTES + spare_bytes))
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    run_campaign(RecordedProgram("saver", 1, saver(), OutputTracker, lambda: check), seed=1, states=1, jobs=jobs)
    assert {root.is_relative_to(tmp_path) for root in roots} == {not is_in_memory}
