"""A peer notices that the controllers are silent, and a leader that a follower is."""

from types import SimpleNamespace

import trio

from shardkv.errors import Unavailable
from shardkv.peer.followers import LAG_SAMPLE_INTERVAL_S, FollowerLagMonitor
from shardkv.peer.small_files import SmallFiles
from shardkv.peer.status import CONTROLLERS_SILENT_LIMIT_S, PROBLEM_GRACE_PERIOD_S
from shardkv.peer.tokens import TOKEN_POLL_INTERVAL_S, TokenListRefresher
from shardkv.raftlog.net.access import AcceptedTokens
from shardkv.raftlog.state import Leader, Progress


async def test_a_peer_says_once_that_it_does_not_hear_the_controllers(tmp_path, autojump_clock, nursery):
    answers, said = [True], []

    async def ask(take, deadline_s):
        if answers[0]:
            return take([])
        await trio.sleep(deadline_s)
        raise Unavailable("nobody listens")

    standing = SimpleNamespace(ask=ask, is_outdated=False, store_epoch=lambda: None)
    watch = TokenListRefresher(AcceptedTokens({}), standing, SmallFiles(tmp_path), lambda: None)
    nursery.start_soon(watch.run, said.append)
    await trio.sleep(60.5)
    answers[0] = False
    await trio.sleep(CONTROLLERS_SILENT_LIMIT_S - 1)
    assert not said and watch.unheard_s() < CONTROLLERS_SILENT_LIMIT_S
    await trio.sleep(1 + TOKEN_POLL_INTERVAL_S)
    assert len(said) == 1 and "removed tokens may still work here: nobody listens" in said[0]
    await trio.sleep(60)
    answers[0] = True
    await trio.sleep(2 * TOKEN_POLL_INTERVAL_S)
    assert len(said) == 2 and "again" in said[1] and watch.unheard_s() <= TOKEN_POLL_INTERVAL_S


async def test_a_leader_tells_a_lag_from_being_behind(autojump_clock, nursery):
    busy, stuck, silent, new, other = (Progress(1, heard=0.0) for _ in range(5))
    new.counts = False
    state = SimpleNamespace(commit=0, role=Leader(1, 0.0, dict(enumerate((busy, stuck, silent, new, other))), 0.0))
    comparison = SimpleNamespace(diverged={4: (1, 1)})
    watch = FollowerLagMonitor(
        SimpleNamespace(core=SimpleNamespace(state=state), clock=trio.current_time, comparison=comparison)
    )
    nursery.start_soon(watch.run)
    while trio.current_time() < PROBLEM_GRACE_PERIOD_S + 2 * LAG_SAMPLE_INTERVAL_S:
        if trio.current_time() < PROBLEM_GRACE_PERIOD_S:
            assert [one.problem for one in watch.followers()[:3]] == [None] * 3
        busy.match, state.commit = state.commit, state.commit + 1000
        busy.heard = stuck.heard = new.heard = other.heard = trio.current_time()
        await trio.sleep(0.3)
    assert [one.problem for one in watch.followers()] == [None, "behind", "cut_off", "recovering", "diverged"]
    stuck.match = state.commit
    assert watch.followers()[:2] == [(0, None, 1000), (1, None, 0)]


async def test_a_follower_on_a_slow_link_is_behind_while_bytes_move_and_cut_off_when_they_stop(autojump_clock, nursery):
    slow = Progress(1, heard=0.0)
    state = SimpleNamespace(commit=5, role=Leader(1, 0.0, {1: slow}, 0.0))
    comparison = SimpleNamespace(diverged={})
    watch = FollowerLagMonitor(
        SimpleNamespace(core=SimpleNamespace(state=state), clock=trio.current_time, comparison=comparison)
    )
    nursery.start_soon(watch.run)
    await trio.sleep(2 * PROBLEM_GRACE_PERIOD_S)
    slow.moved = trio.current_time()
    assert watch.followers() == [(1, "behind", 5)]
    await trio.sleep(PROBLEM_GRACE_PERIOD_S + LAG_SAMPLE_INTERVAL_S)
    assert watch.followers() == [(1, "cut_off", 5)]
