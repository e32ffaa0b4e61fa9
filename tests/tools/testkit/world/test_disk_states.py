"""For random small programs, a sweep and `powercut` try exactly the states of a brute-force model, and name the same
gaps."""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path

import pytest

from shardkv.testing import HostCrashed, check_crashes
from shardkv.tools.testkit.powercut.campaign import describe_unmodelled_states
from tests.support.inner_pytest import run_sweep
from tests.tools.testkit.world.brute_force import after, do, files_in, prepare, random_program

pytestmark = pytest.mark.virtual


@pytest.mark.medium
@pytest.mark.parametrize("seed", [0, 1, *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(2, 25))])
def test_a_sweep_tries_the_states_of_a_brute_force_model_and_of_powercut(seed) -> None:
    (calls, expected), done = random_program(seed), []
    tried = [set() for _ in expected]

    def program():
        done.clear()
        done.extend(do(*call) for call in calls)

    summary = check_crashes(
        program, setup=lambda: prepare(Path()), check=lambda: tried[len(done)].add(files_in(Path()))
    )
    assert ", all " in summary
    assert summary.split("; not tried: ")[1:] == describe_unmodelled_states(after(calls).tape.recording())
    for count, (found, (of_the_model, of_powercut)) in enumerate(zip(tried, expected, strict=True)):
        assert found == of_the_model, calls[:count]
        assert found == of_powercut != set(), calls[:count]


@pytest.mark.medium
@pytest.mark.parametrize(
    "calls",
    [
        [("truncate", "a", 1600)],
        [("create", "b"), ("rename", "a", "d/a"), ("sync", "d")],
        [("rename", "a", "d/a"), ("sync", "")],
        [("rename", "a", "d/a"), ("sync", ""), ("sync", "d")],
        [("rename", "a", "d/a"), ("sync", ""), ("create", "b"), ("sync", "d")],
    ],
)
def test_the_models_agree_on_growth_and_on_renames_between_folders(calls) -> None:
    model, tried = after(calls), {False: set(), True: set()}
    summary = check_crashes(
        lambda: [do(*call) for call in calls],
        setup=lambda: prepare(Path()),
        check=lambda returned: tried[returned].add(files_in(Path())),
    )
    assert tried[True] == model.states() == model.states_of_powercut()
    assert summary.split("; not tried: ")[1:] == describe_unmodelled_states(model.tape.recording()) == []


@pytest.mark.medium
def test_the_states_depend_on_neither_the_seed_nor_the_name_of_the_host() -> None:
    calls = [("create", "b"), ("write", "b", 0, b"n" * 600), ("rename", "b", "a")]

    async def test(world, name, found):
        prepare((host := world.host(name)).folder)
        with suppress(HostCrashed):
            await host.run(lambda: [do(*call) for call in calls])
        found.append(sorted(files_in(host.folder)))

    run_sweep(test, "db", one := [], seed=1)
    run_sweep(test, "laptop", two := [], seed=2)
    assert sorted(one) == sorted(two) and len(one) == 1 + 1 + 2 + 2 + 8 + 15 + 15


@pytest.mark.medium
def test_a_sample_begins_with_all_lost_all_kept_and_single_names() -> None:
    names, found = frozenset("abcde"), []
    summary = check_crashes(
        lambda: [Path(name).mkdir() for name in sorted(names)],
        check=lambda returned: found.extend([frozenset(map(str, Path().iterdir()))] * returned),
        runs=1 + 2 + 4 + 8 + 12 + 12,
    )
    assert (
        summary
        == "6 of 6 points of program, a sample of 39 disk states; for more, set `runs=` above 39; the folder began empty"
    )
    _, lost, kept, *singles = found
    assert (lost, kept) == (set(), names)
    assert set(singles) == {one for name in names for one in (frozenset(name), names - {name})}


@pytest.mark.medium
@pytest.mark.parametrize(
    "limit",
    [
        "host.MAX_PAGE_VERSIONS_IN_SWEEP",
        "disk.model.MAX_DELETED_FILE_PAGES",
        "disk.states.MAX_UNSYNCED_PAGES_FOR_TEARING",
    ],
)
def test_a_limit_of_the_model_is_named(limit, monkeypatch) -> None:
    def program():
        for name in "abc":
            Path(name).unlink()
        with Path("log").open("r+b", buffering=0) as file:
            for data in (b"1", b"2"):
                os.pwrite(file.fileno(), data, 0)

    monkeypatch.setattr(f"shardkv.tools.testkit.world.{limit}", int("VERSIONS" in limit))
    summary = check_crashes(
        program,
        setup=lambda: [Path(name).write_text("0") for name in (*"abc", "log")],
        check=lambda: Path("log").exists(),
    )
    assert "all " not in summary and "not tried: some states of very many" in summary
