"""What a peer has learned about addresses lasts, until its settings say something new."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from shardkv.peer.address_book import ADDRESS_BOOK_FILE, AddressBook
from shardkv.peer.settings import PeerSettings
from shardkv.peer.small_files import SmallFiles, replace_small_file


def load(settings: PeerSettings) -> AddressBook:
    return AddressBook(settings, SmallFiles(settings.directory))


@pytest.fixture
def settings(tmp_path: Path) -> PeerSettings:
    peers = {0: ("a", 1), 1: ("b", 1)}
    made = PeerSettings(b"cluster", 1, 0, tmp_path, peers[0], peers, {0: 1, 1: 1}, ("old:1",))
    book = AddressBook(made, files := SmallFiles(tmp_path))
    book.set_peer(1, "moved:1")
    book.set_peer(2, "new:1")
    book.set_controllers(["learned:1"])
    replace_small_file(tmp_path / ADDRESS_BOOK_FILE, files.read(ADDRESS_BOOK_FILE))
    return made


def test_it_outlives_a_restart(settings: PeerSettings) -> None:
    book = load(settings)
    assert (book.peers, book.controllers) == ({0: "a:1", 1: "moved:1", 2: "new:1"}, ("learned:1",))


def test_what_the_operator_has_edited_since_counts(settings: PeerSettings) -> None:
    book = load(replace(settings, peers={0: ("a", 2), 1: ("b", 2)}, controllers=("edited:1",)))
    assert (book.peers, book.controllers) == ({0: "a:2", 1: "b:2", 2: "new:1"}, ("edited:1",))


def test_a_file_that_is_damaged_or_of_another_cluster_is_ignored(settings: PeerSettings) -> None:
    assert load(replace(settings, cluster=b"other")).peers == {0: "a:1", 1: "b:1"}
    file = settings.directory / ADDRESS_BOOK_FILE
    file.write_bytes(file.read_bytes()[:-3])
    assert load(settings).controllers == ("old:1",)
