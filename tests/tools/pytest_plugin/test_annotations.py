"""Tests and checks whose annotations name what only a type checker imports."""

import shutil
from pathlib import Path
from typing import TYPE_CHECKING

import pytest

from shardkv.testing import check_crashes

if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import Literal

    from shardkv.testing import World


async def test_the_fixture_may_have_such_an_annotation(world: World) -> None:
    assert await world.host("a").run(int, "1") == 1


def overwrite() -> None:
    Path("f").write_text("new")


def test_so_may_a_check_in_the_process() -> None:
    def check(returned: Literal[True, False]) -> None:
        assert not returned or Path("f").read_text() == "new"

    with pytest.raises(AssertionError, match="power cut"):
        check_crashes(overwrite, check=check)


@pytest.mark.system
@pytest.mark.forking
@pytest.mark.skipif(not shutil.which("strace"), reason="strace is not installed")
def test_so_may_an_action_and_a_check_in_forks(tmp_path: Path) -> None:
    def action(acknowledge: Callable[[object], None]) -> None:
        overwrite()
        acknowledge("new")

    def check(returned: Literal[True, False], acknowledged: list[Literal["new"]]) -> None:
        assert not acknowledged or Path("f").read_text() == "new"

    with pytest.raises(AssertionError, match="power cut"):
        check_crashes(action, check=check, folder=tmp_path)
