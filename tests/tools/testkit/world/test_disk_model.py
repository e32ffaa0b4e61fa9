"""The disk model works alone: without a world, a host or a real file."""

from random import Random

import pytest

from shardkv.tools.testkit.world.disk.model import KEEP_ALL, DirectoryTree, File, NameChange
from shardkv.tools.testkit.world.disk.states import DiskCrashStates, UnsyncedChanges


def replaced(*, synced: bool) -> DirectoryTree:
    """A disk on which a new file was renamed over a durable one."""
    names, old, new = DirectoryTree(), File(), File()
    names.change(NameChange(names.root, "data", old))
    old.write(0, b"old")
    old.sync()
    names.sync_all()
    names.change(NameChange(names.root, "draft", new))
    new.write(0, b"new")
    if synced:
        new.sync()
    names.change(NameChange(names.root, "draft", None), NameChange(names.root, "data", new))
    return names


def after_each_power_cut(*, synced: bool) -> set[bytes]:
    found, rng = set(), Random(1)
    for _, state in DiskCrashStates(UnsyncedChanges(replaced(synced=synced)), rng):
        names = replaced(synced=synced)
        left = UnsyncedChanges(names).surviving_content(state)
        names.crash(rng, KEEP_ALL, state.lost)
        file = names.root.names["data"]
        file.crash(rng, KEEP_ALL, left.get(file))
        found.add(file.read(0, file.size_bytes))
    return found


@pytest.mark.medium
def test_calls_that_are_played_into_the_model_give_the_states_of_a_power_cut() -> None:
    assert after_each_power_cut(synced=True) == {b"old", b"new"}
    assert after_each_power_cut(synced=False) == {b"old", b"new", b"", bytes(3)}
