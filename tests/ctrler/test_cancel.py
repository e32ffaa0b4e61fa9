"""Changes that cannot end: what `cancel` does with each shard, and what is left to delete afterwards."""

from __future__ import annotations

from typing import Any

import pytest
import trio

from shardkv.client.group_caller import GroupCaller
from shardkv.ctrler.config_store import NEXT_CHANGE_KEY, CancelMode
from shardkv.ctrler.controller import Controller
from shardkv.ctrler.move_calls import SILENT_TARGET_TIMEOUT_S, MoveCalls
from shardkv.errors import Maybe, Refused, Unavailable
from shardkv.tools.testkit.sim_cluster.cluster import SimCluster
from shardkv.wire.protocol import Keep, decode_command
from tests.support.reconfiguration import (
    check_serves_all_keys,
    hook_move_step,
    record_outcome,
    served_shards,
    with_two_groups,
)

pytestmark = pytest.mark.virtual

REQUEST = b"join-2"


@pytest.mark.slow
def test_the_target_dies_before_an_install_and_all_shards_go_back(monkeypatch: pytest.MonkeyPatch) -> None:
    async def body(cluster: SimCluster, controller: Controller) -> None:
        hook_move_step(monkeypatch, "freeze", cluster.group(2).crash, after=True)
        told: list[str] = []
        async with trio.open_nursery() as nursery:
            nursery.start_soon(record_outcome, controller.join({2: cluster._servers(2)}, REQUEST), told)
            await trio.sleep(5.0)
            assert not told and await served_shards(cluster, 1) != {}
            assert await cluster._controller().controller.cancel() == 2  # the one that runs it finds out
        assert told == ["change 2 was cancelled"]
        current, _ = await controller.current()
        assert (current.num, list(current.groups), len(await served_shards(cluster, 1))) == (2, [1], 4)
        await check_serves_all_keys(cluster)
        with pytest.raises(Refused, match="change 2 was cancelled"):
            await controller.join({2: cluster._servers(2)}, REQUEST)
        assert await controller.join({3: cluster._servers(3)}) == 3
        assert (await controller.status()).left == {2: 2}  # what it has of the copies
        cluster.group(2).start()
        await cluster.group(2).wait_leader()
        assert await controller.cleaner.clean() and (await controller.status()).left == {}
        assert await controller.join({2: cluster._servers(2)}) == 4
        await check_serves_all_keys(cluster)

    with_two_groups(body)


@pytest.mark.slow
def test_shards_that_wait_for_a_dead_group_are_served_again_without_an_operator(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Also if the controller that froze them has died. A change that has taken no shard out of service waits on."""

    async def body(cluster: SimCluster, controller: Controller) -> None:
        hook_move_step(monkeypatch, "freeze", cluster.group(2).crash, after=True)
        with trio.move_on_after(5.0):
            await controller.join({2: cluster._servers(2)})
        later = cluster._controller().controller
        with trio.fail_after(SILENT_TARGET_TIMEOUT_S + 15.0):
            await later.init_controller()
        assert list((await later.current())[0].groups) == [1]
        await check_serves_all_keys(cluster)
        with trio.move_on_after(3 * SILENT_TARGET_TIMEOUT_S) as waits:
            await later.join({2: cluster._servers(2)}, REQUEST)
        assert waits.cancelled_caught
        cluster.group(2).start()
        assert await later.join({2: cluster._servers(2)}, REQUEST) == 3
        await check_serves_all_keys(cluster)

    with_two_groups(body)


@pytest.mark.slow
def test_a_change_waits_until_its_source_has_heard_of_an_earlier_cancel(monkeypatch: pytest.MonkeyPatch) -> None:
    """The source refuses the next freeze, and does not answer the cleanup in time. The controller must not give up."""

    async def body(cluster: SimCluster, controller: Controller) -> None:
        command, deaf_until = GroupCaller.command, trio.current_time() + 3 * SILENT_TARGET_TIMEOUT_S

        async def without_keep(self: GroupCaller, data: bytes, *, deadline_s: float, attempt_s: float = 1.0) -> Any:
            if isinstance(decode_command(data), Keep) and trio.current_time() < deaf_until:
                await trio.sleep(deadline_s)
                raise Unavailable("lost")
            return await command(self, data, deadline_s=deadline_s, attempt_s=attempt_s)

        monkeypatch.setattr(GroupCaller, "command", without_keep)
        hook_move_step(monkeypatch, "freeze", cluster.group(2).crash, after=True)
        with pytest.raises(Refused):
            await controller.join({2: cluster._servers(2)})
        cluster.group(2).start()
        assert await controller.join({2: cluster._servers(2)}) == 3
        assert trio.current_time() >= deaf_until
        await check_serves_all_keys(cluster)

    with_two_groups(body)


@pytest.mark.slow
def test_a_change_that_needs_an_operator_says_so(monkeypatch: pytest.MonkeyPatch) -> None:
    async def body(cluster: SimCluster, controller: Controller) -> None:
        hook_move_step(monkeypatch, "install", cluster.group(2).crash)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(controller.join, {2: cluster._servers(2)})
            await trio.sleep(5.0)
            assert not (await controller.status()).trouble
            await trio.sleep(3 * SILENT_TARGET_TIMEOUT_S)
            assert "cancel --accept-loss" in (await controller.status()).trouble
            nursery.cancel_scope.cancel()

    with_two_groups(body)


@pytest.mark.slow
def test_shards_are_served_again_if_the_disks_of_the_group_that_was_to_get_them_are_full(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def body(cluster: SimCluster, controller: Controller) -> None:
        def fill() -> None:
            for peer in cluster.group(2).peers.values():
                peer.node.no_space = True

        hook_move_step(monkeypatch, "freeze", fill, after=True)
        with (
            pytest.raises(Refused, match="2 was cancelled: group 2 had no space"),
            trio.fail_after(SILENT_TARGET_TIMEOUT_S + 15.0),
        ):
            await controller.join({2: cluster._servers(2)})
        await check_serves_all_keys(cluster)
        assert await controller.cleaner.clean()

    with_two_groups(body)


@pytest.mark.slow
@pytest.mark.parametrize("frozen", [False, True])
def test_a_cancel_does_not_wait_for_a_dead_group_that_keeps_its_shards(
    frozen: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def body(cluster: SimCluster, controller: Controller) -> None:
        await controller.join({2: cluster._servers(2)})
        hook_move_step(monkeypatch, "freeze", cluster.group(2).crash, after=frozen)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(record_outcome, controller.leave([2]), [])
            await trio.sleep(5.0)
            await controller.cancel()
        kept = (await controller.current())[0].shards_of(2)
        assert kept and (await controller.move(next(s for s in range(4) if s not in kept), 1)) == 4
        cluster.group(2).start()
        await cluster.group(2).wait_leader()
        assert await controller.cleaner.clean()
        await check_serves_all_keys(cluster)
        await controller.leave([2])
        await check_serves_all_keys(cluster)

    with_two_groups(body)


@pytest.mark.medium
def test_a_group_whose_addresses_are_anothers_does_not_join() -> None:
    async def body(cluster: SimCluster, controller: Controller) -> None:
        with pytest.raises(Refused, match="group 5 is not at these addresses: server-1-0"):
            await controller.join({5: cluster._servers(1)})
        assert (await controller.status()).next == 1

    with_two_groups(body)


@pytest.mark.slow
def test_a_change_finds_a_group_that_has_moved() -> None:
    async def body(cluster: SimCluster, controller: Controller) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(controller.join, {2: ("typo-0", "typo-1", "typo-2")})
            await trio.sleep(5.0)
            await cluster._controller().controller.directory.report(2, {name: name for name in cluster._servers(2)})
        await check_serves_all_keys(cluster)

    with_two_groups(body)


@pytest.mark.slow
def test_what_the_target_may_serve_goes_back_only_if_the_loss_is_accepted(monkeypatch: pytest.MonkeyPatch) -> None:
    """The group dies after its first install. Nobody but an operator can tell that it does not come back."""

    async def body(cluster: SimCluster, controller: Controller) -> None:
        hook_move_step(monkeypatch, "install", cluster.group(2).crash, after=True)
        told: list[str] = []
        async with trio.open_nursery() as nursery:
            nursery.start_soon(record_outcome, controller.join({2: cluster._servers(2)}), told)
            await trio.sleep(5.0)
            await controller.cancel()
            await trio.sleep(60.0)
            steps = (await controller.status()).steps
            assert not told and steps and {step.step for step in steps} == {"withdraw"}
            assert len(await served_shards(cluster, 1)) == 4 - len(steps)
            await controller.cancel(CancelMode.ACCEPT_LOSS)
        assert told == ["change 2 was cancelled"]
        assert len(await served_shards(cluster, 1)) == 4
        await check_serves_all_keys(cluster)
        cluster.group(2).start()
        await cluster.group(2).wait_leader()
        while not await served_shards(cluster, 2):  # it knows nothing yet
            await trio.sleep(0.1)
        await controller.join({2: cluster._servers(2)})  # meets it, and has it forget the shard first
        await check_serves_all_keys(cluster)

    with_two_groups(body)


@pytest.mark.medium
@pytest.mark.mostly_slow
@pytest.mark.parametrize("seed", range(6))
def test_a_cancel_at_any_moment_leaves_each_shard_with_one_group(seed: int) -> None:
    """Both groups live; another controller cancels, and both carry the change out."""

    async def body(cluster: SimCluster, controller: Controller) -> None:
        other = cluster._controller().controller
        told: list[str] = []
        async with trio.open_nursery() as nursery:
            nursery.start_soon(record_outcome, controller.join({2: cluster._servers(2)}), told)
            await trio.sleep(0.02 + 0.03 * seed)
            try:
                await other.cancel()
                await other.init_controller()
            except Refused as refused:
                assert str(refused) == "no change runs"
        current, _ = await controller.current()
        for gid in (1, 2):
            assert list(await served_shards(cluster, gid)) == list(current.shards_of(gid))
        assert told == ["2" if 2 in current.groups and len(current.shards_of(2)) == 2 else "change 2 was cancelled"]
        await check_serves_all_keys(cluster)

    with_two_groups(body, seed=seed)


@pytest.mark.slow
def test_a_group_that_is_switched_off_holds_up_no_deletes_elsewhere() -> None:
    async def body(cluster: SimCluster, controller: Controller) -> None:
        await controller.join({2: cluster._servers(2), 3: cluster._servers(3)})
        cluster.group(3).crash()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(controller.leave, [3])
            await trio.sleep(2.0)
            cluster.group(3).start()  # until its shards are away
            while (await controller.current())[0].num < 3:
                await trio.sleep(0.001)
            cluster.group(3).crash()
        await controller.move(1, 1)
        await controller.move(0, 2)
        status = await controller.status()
        assert status.cleaned == 5 and set(status.left) <= {3}
        assert not await controller.cleaner.clean()
        await controller.cleaner.forget(3)
        assert await controller.cleaner.clean() and (await controller.status()).left == {}

    with_two_groups(body)


@pytest.mark.slow
def test_a_shard_that_is_refused_again_and_again_is_copied_after_longer_and_longer_pauses(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Its source says that it has other rows than it sends. The change can be cancelled: the target forgets the
    copy."""

    async def body(cluster: SimCluster, controller: Controller) -> None:
        copies = 0
        probe = MoveCalls.probe

        async def counted(self: MoveCalls, *args: Any) -> Any:
            nonlocal copies
            copies += 1
            return await probe(self, *args)

        freeze = MoveCalls.freeze

        async def lying(self: MoveCalls, *args: Any) -> Any:
            summary = await freeze(self, *args)
            return summary._replace(hash=b"x" * 16)

        monkeypatch.setattr(MoveCalls, "probe", counted)
        monkeypatch.setattr(MoveCalls, "freeze", lying)
        told: list[str] = []
        async with trio.open_nursery() as nursery:
            nursery.start_soon(record_outcome, controller.join({2: cluster._servers(2)}), told)
            await trio.sleep(100.0)
            assert copies <= 2 * 10
            assert "not installed: shard" in (await controller.status()).trouble
            await controller.cancel()
        assert told == ["change 2 was cancelled"]
        await check_serves_all_keys(cluster)

    with_two_groups(body)


@pytest.mark.medium
def test_a_change_that_another_controller_has_finished_is_told_to_who_posted_it() -> None:
    """The answer to the post is lost, and by the time that its controller looks again the change is over."""

    async def body(cluster: SimCluster, controller: Controller) -> None:
        put, other = controller.records.store.put, cluster._controller().controller

        async def late(key: str, value: bytes, version: int) -> int:
            new = await put(key, value, version)
            if key == NEXT_CHANGE_KEY:
                await other.init_controller()
                raise Maybe("the answer was lost")
            return new

        controller.records.store.put = late  # type: ignore[method-assign]
        assert await controller.join({2: cluster._servers(2)}) == (await other.current())[0].num == 2

    with_two_groups(body)
