"""To find caches, `check_crashes` compares the objects that a check can reach. That must not run their code."""

import os
from pathlib import Path

import pytest

from shardkv.testing import check_crashes


class Proxy:
    """As a library has it for the current request."""

    __module__, __slots__ = "flask", ()

    def __getattr__(self, name):
        raise RuntimeError("there is no request")


@pytest.mark.medium
def test_a_proxy_that_the_check_can_reach_is_not_asked_for_attributes() -> None:
    request = Proxy()
    summary = check_crashes(
        os.sync, setup=Path("note").touch, check=lambda: request is not None and not Path("note").read_text()
    )
    assert ", all " in summary
