"""The peers that a client can ask where the controllers are."""

from random import Random

from shardkv.client.router import Router, Routing
from shardkv.config import ShardConfig


def test_new_peers_of_a_group_count_before_its_next_call():
    config, router = ShardConfig.initial(1).join({1: ["server-1-0"]}), Router(None, None, Random(0))
    router._adopt_routing(Routing(config, None, {1: ("old:1",)}))
    router.known(0)
    router._adopt_routing(Routing(config, None, {1: ("new:1",)}))
    assert router.peers() == [(1, "old:1"), (1, "new:1")]
