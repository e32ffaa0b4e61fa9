"""A recovery does not take a folder that it cannot list for one without newer copies."""

from shardkv.tools.recovery.copies import newer_copy_warnings
from tests.support.listings import failing_listing


def test_a_folder_that_cannot_be_listed_gets_a_warning(tmp_path):
    assert not list(newer_copy_warnings([], tmp_path, None, {}))
    with failing_listing(tmp_path):
        (warning,) = newer_copy_warnings([], tmp_path, None, {})
    assert warning == f"{tmp_path} may have a newer copy, but it cannot be listed: Input/output error"


def test_so_does_the_folder_of_one_machine_but_not_lost_and_found(tmp_path):
    for name in ("machine", "lost+found"):
        (tmp_path / name).mkdir()
    with failing_listing(tmp_path / "machine"), failing_listing(tmp_path / "lost+found"):
        (warning,) = newer_copy_warnings([], tmp_path, None, {})
    assert warning.startswith(f"{tmp_path / 'machine'} may have a newer copy")
