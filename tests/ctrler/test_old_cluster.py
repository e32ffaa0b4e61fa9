"""A cluster below `LOWEST_SERVED_LEVEL` raises itself, as soon as controllers of this version lead it."""

from itertools import count

import pytest
import trio

from shardkv.ctrler.api import fetch_overview
from shardkv.ctrler.directory import GroupDirectory
from shardkv.ctrler.groups import NoIdentity
from shardkv.ctrler.leader_loop import IDLE_POLL_S
from shardkv.errors import Maybe
from shardkv.peer.replica import Replica
from shardkv.raftlog.levels import GroupLevelControl, NotRaised
from shardkv.raftlog.types import FIRST_LEVEL, LOWEST_SERVED_LEVEL
from shardkv.tools.testkit.sim_cluster.checks import check_peers, settle
from shardkv.tools.testkit.sim_cluster.cluster import SimCluster
from shardkv.tools.testkit.sim_cluster.crash_points import kill, watch_named_points
from shardkv.tools.testkit.sim_cluster.world import simulate

pytestmark = [pytest.mark.virtual, pytest.mark.slow]

KEYS = {b"key%d" % number: b"%d" % number for number in range(8)}
RISEN = {LOWEST_SERVED_LEVEL}


class OldCluster:
    """Groups 1 and 2 have a shard each, and group 3 has not joined."""

    def __init__(self, world, level, controllers=1):
        self.world = world
        self.cluster = SimCluster(world, controllers=controllers, replicas=2, shards=2, service=True, level=level)
        self.group = self.cluster.group

    async def fill(self):
        for gid in range(4):
            self.cluster.start_group(gid)
        self.control, self.kv = self.cluster.controller_client(), self.cluster.client()
        await self.control.init({gid: self.cluster._servers(gid) for gid in (1, 2)})
        await self.kv.put_many(KEYS, check=True)
        return self

    def restart_controllers_with_this_version(self):
        self.group(0).crash()
        self.cluster._lowest_level = LOWEST_SERVED_LEVEL
        self.group(0).start()

    def levels(self, *gids):
        return {peer.level.committed() for gid in gids for peer in self.group(gid).peers.values()}

    async def rises(self, *gids):
        with trio.fail_after(30):
            while self.levels(*gids) != RISEN:
                await trio.sleep(0.05)

    async def check(self):
        await self.rises(0, 1, 2, 3)
        assert {key: value async for key, value, _ in self.kv.scan()} == KEYS
        await settle(self.cluster)
        check_peers(self.cluster)


def play(main):
    return simulate(main, tcp=True, limit_s=200)


@pytest.mark.parametrize("level", [FIRST_LEVEL, 5, LOWEST_SERVED_LEVEL - 1])
def test_all_groups_follow_the_controllers_also_one_that_was_down(level):
    async def main(world):
        old = await OldCluster(world, level).fill()
        await trio.sleep(3)
        assert old.levels(0, 1, 2, 3) == {level}  # under controllers that raise no level
        old.group(2).crash()
        old.restart_controllers_with_this_version()
        await old.rises(0, 1, 3)
        old.group(2).start()
        await old.check()

    play(main)


@pytest.mark.parametrize("slow_refusals", [False, True])
def test_the_groups_get_their_identities_without_waiting_for_the_controllers_next_look(slow_refusals, monkeypatch):
    identify = GroupDirectory.identify

    async def slowly(*args):
        try:
            return await identify(*args)
        except NoIdentity:
            await trio.sleep(IDLE_POLL_S / 10 * slow_refusals)  # the groups rise and report meanwhile
            raise

    monkeypatch.setattr(GroupDirectory, "identify", slowly)

    async def main(world):
        old = await OldCluster(world, 5).fill()
        old.restart_controllers_with_this_version()
        await old.rises(0, 1, 2)
        await trio.sleep(IDLE_POLL_S / 5)
        assert not (await fetch_overview(old.control)).groups_without_identity

    play(main)


@pytest.mark.parametrize("level", [FIRST_LEVEL, LOWEST_SERVED_LEVEL - 1])
@pytest.mark.parametrize("point", ["config.next.done", "move.freeze.done", "move.install.begin", "move.install.done"])
def test_a_stored_move_ends_at_its_own_level_first(level, point):
    async def main(world):
        old = await OldCluster(world, level).fill()
        with watch_named_points(old.group(0), lambda peer, name: name == point and kill(old.group(0), peer, name)):
            with pytest.raises(Maybe):
                await old.control.leave([1], deadline_s=3)
        assert not old.group(0).peers
        old.group(2).crash()
        old.restart_controllers_with_this_version()
        await trio.sleep(5)
        assert (await old.control.routing()).next is not None and old.levels(0, 1, 3) == {level}
        old.group(2).start()
        await old.check()
        assert list((await old.control.query()).groups) == [2]

    play(main)


def test_a_change_that_waits_for_a_lost_group_holds_up_the_raise_only_until_it_is_cancelled():
    async def main(world):
        old = await OldCluster(world, FIRST_LEVEL).fill()
        old.group(2).crash()
        with pytest.raises(Maybe):
            await old.control.leave([2], deadline_s=2)
        old.restart_controllers_with_this_version()
        await old.control.cancel()
        await old.rises(0, 1, 3)

    play(main)


def test_no_change_begins_at_the_old_level_although_the_raise_fails_at_first(monkeypatch):
    raise_to, tries = GroupLevelControl.raise_to, count()

    async def failing_at_first(control, level):
        if next(tries) < 4:
            raise NotRaised("no majority", later=True)
        await raise_to(control, level)

    async def main(world):
        old, levels = await OldCluster(world, 5).fill(), set()
        monkeypatch.setattr(GroupLevelControl, "raise_to", failing_at_first)
        old.restart_controllers_with_this_version()
        with watch_named_points(
            old.group(0), lambda _, name: name == "config.next.begin" and levels.update(old.levels(0))
        ):
            await old.control.leave([1])
        assert levels == RISEN
        await old.check()

    play(main)


@pytest.mark.parametrize("victims", ["one", "all"])
def test_the_controllers_are_killed_at_each_point_of_the_raise(victims):
    """The points are those of the raise itself, and of each write of each controller while it lasts."""

    async def main(world, fatal):
        old, points, raising = await OldCluster(world, FIRST_LEVEL, controllers=3).fill(), [], []
        controllers = old.group(0)

        def seen(peer, name):
            if name == "upgrade.controllers.begin":
                raising.append(peer)
            if raising and "upgrade.controllers.done" not in points and len(points) <= fatal:
                points.append(name)
                if len(points) > fatal:
                    for victim in [peer] if victims == "one" else list(controllers.peers):
                        kill(controllers, victim, name)

        with watch_named_points(controllers, seen):
            old.restart_controllers_with_this_version()
            await trio.sleep(3)
        controllers.start()
        await old.check()
        return points

    for fatal in range(60):
        points = play(lambda world: main(world, fatal))  # noqa: B023
        assert len(points) == fatal + 1
        if points[-1] == "upgrade.controllers.done":
            break
    assert {"save.begin", "save.commit", "save.done", "upgrade.controllers.done"} <= set(points)


def test_a_group_that_cannot_reach_its_controllers_logs_that_once(monkeypatch):
    logged = []
    monkeypatch.setattr(Replica, "call_trouble", lambda replica, text: logged.append((replica.settings.gid, text)))

    async def main(world):
        old = await OldCluster(world, 5, controllers=3).fill()
        old.group(0).crash()
        await trio.sleep(15)

    play(main)
    assert sorted(gid for gid, text in logged if "has not risen" in text) == [1, 2, 3]
