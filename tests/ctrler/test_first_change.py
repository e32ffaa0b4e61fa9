"""Whether the groups of a first configuration have a past, if the peer that answers is behind."""

from contextlib import nullcontext

import pytest

from shardkv.config import ShardConfig
from shardkv.ctrler.first_change import require_unused_groups
from shardkv.errors import Refused, Unavailable
from shardkv.wire.replies import ShardStatus

pytestmark = pytest.mark.virtual

FIRST = ShardConfig(1, (1, 1), {1: ("a",)})


@pytest.mark.parametrize(
    ("answers", "refused"),
    [
        ([(0, 0), (1, 0), (1, 1)], False),  # `up --from` has installed both, and a follower catches up
        ([(1, 0)], True),
        ([(0, 0)], True),
        ([(0, 0), (1, 5), (1, 1)], True),
        ([(1, 5), (1, 1)], True),
        ([(1, 0), None], True),
    ],
)
async def test_only_a_peer_that_shows_the_first_shards_in_the_end_is_believed(answers, refused, autojump_clock):
    left = list(answers)

    class Group:
        gid = 1

        async def call(self, *args, **options):
            nums = left.pop(0) if left[1:] else left[0]
            if nums is None:
                raise Unavailable("down")
            states = [("serving" if num else "absent", num) for num in nums]
            return [0, [list(ShardStatus(shard, *state, None, 0, 0, 0, 0)) for shard, state in enumerate(states)]]

    with pytest.raises(Refused, match="has had shards") if refused else nullcontext():
        await require_unused_groups(FIRST, [Group()], used_groups=[1])
