"""Bugs in how peers and clients tell new controllers from old ones, and stay up to date."""

from __future__ import annotations

from tests.mutants.planting import Edit, Mutant

FENCING = (
    Mutant(
        "a-peer-believes-the-first-controller",
        "a peer asks only the first leader in its list: a group that was given up serves again beside old controllers",
        (
            Edit(
                "shardkv.peer.standing",
                "await self._controllers.poll(GROUP_STANDING_METHOD, args, _epoch_and_config_num)",
                "None",
            ),
        ),
    ),
    Mutant(
        "a-client-believes-the-first-controller",
        "a new client takes the configuration of the first leader in its list, and writes to a group that was given up",
        (
            Edit(
                "shardkv.client.controller_caller",
                "await control.first_routing(min(ASK_ALL_TIMEOUT_S, router.spare_s))",
                "await control.routing()",
            ),
        ),
    ),
    Mutant(
        "a-client-learns-only-by-failure",
        "a client whose calls succeed never asks the controllers: it misses new peers, and that its group was given up",
        (
            Edit(
                "shardkv.client.router",
                "self.rpc.start_soon(partial(take, group if self._group_looks else None))",
                "pass",
            ),
        ),
    ),
)
