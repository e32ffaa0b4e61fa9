"""A peer's ports never take the files that it needs for itself."""

import resource

import pytest

from shardkv.peer.open_files import (
    MAX_REDIS_CONNECTIONS,
    RESERVED_DESCRIPTORS,
    divide_file_limit,
    raise_open_file_limit,
)
from shardkv.raftlog.net.server_limits import ServerLimits


@pytest.mark.parametrize("redis", [0, MAX_REDIS_CONNECTIONS])
def test_the_shares_fit_and_leave_room_for_a_whole_group(redis):
    for files in range(128, 1500):
        limits, for_redis, warning = divide_file_limit(files, ServerLimits(), redis)
        assert limits.connections_max + for_redis + RESERVED_DESCRIPTORS <= files and bool(for_redis) == bool(redis)
        assert (
            limits.connections_max - limits.clients_max >= 16 and 0 < limits.clients_of_token_max < limits.clients_max
        )
        enough = 1344 if redis else 1024
        assert (limits == ServerLimits()) == (not warning) and (not warning or files < enough)
        assert not warning or warning.endswith(f"raise `ulimit -n` to {enough}")


def test_the_highest_limit_of_connections_raises_no_other_limit():
    limits, _, warning = divide_file_limit(20_064, ServerLimits(connections_max=1 << 40), 0)
    assert (limits, warning) == (ServerLimits(connections_max=20_000), "")


def test_the_figures_of_the_page():
    limits = divide_file_limit(128, ServerLimits(), 0).limits
    assert (limits.clients_max, limits.clients_of_token_max) == (48, 42)
    assert divide_file_limit(11_024, ServerLimits(), MAX_REDIS_CONNECTIONS) == (ServerLimits(), 10_000, "")


@pytest.mark.parametrize(
    ("soft", "hard", "raised", "warns"),
    [(128, 128, [], True), (128, 2000, [(2000, 2000)], False), (9000, 9999, [], False)],
)
def test_the_soft_limit_is_raised_and_never_lowered(monkeypatch, soft, hard, raised, warns):
    calls = []
    monkeypatch.setattr(resource, "getrlimit", lambda which: (soft, hard))
    monkeypatch.setattr(resource, "setrlimit", lambda which, limits: calls.append(limits))
    assert bool(raise_open_file_limit(ServerLimits(), 0).warning) == warns and calls == raised
