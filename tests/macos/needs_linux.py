"""A plugin that leaves out those tests of `make test` that need Linux. `tests/conftest.py` loads it on other systems."""

from fnmatch import fnmatchcase
from pathlib import Path

import pytest

TESTS = Path(__file__).parents[1]
NEED_LINUX = {
    "the Redis port": """shardkv/redis *::test_*redis* *::test_comments_stay_when_values_change
        *::test_no_group_makes_files_that_cannot_* *::test_up_follows_the_file_of_the_cluster_*""",
    "`shared=True`": """shardkv/embedded/test_shared.py shardkv/embedded/*[shared* *::test_*_must_agree_on_sharing[*
        store/test_stale_lock_file.py::*[join-* *::test_a_store_is_created_although_* *::test_a_notebook_cell_runs_*
        *::test_the_table_of_readers_is_not_cut_*""",
    "`lock`, `chaos`, `powercut` or `bench`": """*::test_every_command_has_*[lock] *::test_every_command_has_*[chaos]
        *::test_every_command_has_*[bench* *[powercut] *::test_what_nohup_ignores_* *_the_exit_codes_of_a_shell
        *::test_the_list_is_true_and_whole[commands] *::test_a_wrong_call_is_told[words7-* *::test_without_strace_*
        tools/bench tools/chaos""",
    "locks that belong to a descriptor": """*::test_a_kernel_without_locks_of_descriptors_*
        store/test_stale_lock_file.py::*[replaced?before] *::test_an_open_database_is_not_moved_even_*
        *::test_no_second_process_starts_from_old_files_* *::test_a_start_does_not_wait_for_an_flock_*""",
    "the reserve": "store/test_reserve.py shardkv/embedded/test_disk_space.py",
    "Linux's sockets": """*/test_like_linux.py */test_outages_like_linux.py *::test_unanswered_data_ends_the_connection[*
        *::test_keep_alive_finds_out_* *::test_a_packet_has_the_form_*""",
    "pages of 4 KiB": "*::test_free_pages_are_counted",
    "our own tools for CI": "test_forks.py test_ci.py",
}
"""By what they need: patterns for folders, files, and `file::test`."""
PATTERNS = [pattern.replace("[", "[[]") for patterns in NEED_LINUX.values() for pattern in patterns.split()]


def needs_linux(path: Path, test: str = "") -> bool:
    name = str(path).removeprefix(f"{TESTS}/") + (test and f"::{test}")
    return any(fnmatchcase(name, pattern) for pattern in PATTERNS)


def pytest_ignore_collect(collection_path: Path) -> bool | None:
    return needs_linux(collection_path) or None  # False would overrule other reasons to ignore it


def pytest_itemcollected(item: pytest.Item) -> None:
    if needs_linux(item.path, item.name) or needs_linux(item.path):
        item.add_marker(pytest.mark.skip("needs Linux"))
