"""Backups and exports go to file systems that have no hard links, or cannot sync a folder."""

import errno
import os

import pytest

import shardkv
from shardkv.store.engine import StoreError
from shardkv.tools.backup.folder import back_up_folder
from shardkv.tools.common import output_file
from shardkv.tools.inspect.copies.export import export_peer


def raising(number):
    def call(*arguments):
        raise OSError(number, os.strerror(number))

    return call


@pytest.mark.parametrize("write", [back_up_folder, export_peer])
def test_a_file_is_there_exactly_if_its_command_succeeds(tmp_path, monkeypatch, write):
    with shardkv.open_sync(tmp_path / "notes") as kv:
        kv.put("k", b"v")
    (share := tmp_path / "share").mkdir()
    monkeypatch.setattr(os, "link", raising(errno.EPERM))
    monkeypatch.setattr(output_file, "sync_directory", raising(errno.EIO))
    with pytest.raises((OSError, StoreError), match=os.strerror(errno.EIO)):
        write(tmp_path / "notes", share / "file")
    assert not list(share.iterdir())
    monkeypatch.setattr(output_file, "sync_directory", raising(errno.EINVAL))
    write(tmp_path / "notes", share / "file")
    assert list(share.iterdir()) == [share / "file"]


def test_no_file_is_replaced_without_hard_links(tmp_path, monkeypatch):
    for name in ("new", "old"):
        (tmp_path / name).write_text(name)
    monkeypatch.setattr(os, "link", raising(errno.EPERM))
    with pytest.raises(FileExistsError):
        output_file.publish_new_file(tmp_path / "new", tmp_path / "old")
    assert (tmp_path / "old").read_text() == "old"
