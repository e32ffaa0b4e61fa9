"""The warning of `delete --prefix` that its deletes push the time before them out of the recent past."""

from __future__ import annotations

from collections import Counter
from contextlib import suppress

from shardkv.client.router import Router
from shardkv.errors import KvError
from shardkv.peer.settings import PAST_BYTES
from shardkv.tools.cluster.remote.peer_calls import peer_statuses
from shardkv.tools.common.failure import warn

ROW_BYTES = 32
"""What the past needs for a deleted row, about, besides its value and twice its key."""
ASK_BYTES = 64 << 10
"""For less than this, no group is asked for its budget."""
SHARE = 0.75
"""The past is dropped in whole files, and also holds other writes. So only this much of it is counted on."""


class UndoBudget:
    """Counts the rows that are about to be deleted, and warns once for each group."""

    def __init__(self, router: Router) -> None:
        self._router = router
        self._sizes: Counter[int] = Counter()
        self._budgets: dict[int, float] = {}

    async def count(self, key: bytes, value: bytes) -> None:
        """One more row."""
        gid = self._router.owner(key)
        self._sizes[gid] += 2 * len(key) + len(value) + ROW_BYTES
        if self._sizes[gid] < ASK_BYTES:
            return
        if gid not in self._budgets:
            self._budgets[gid] = await self._budget_for(key)
        if self._sizes[gid] > SHARE * self._budgets[gid]:
            warn(
                f"this delete fills the recent past of group {gid} (past_bytes = {self._budgets[gid]}), so you may need "
                "a backup to undo it"
            )
            self._budgets[gid] = float("inf")

    async def _budget_for(self, key: bytes) -> int:
        """The largest in its group, or the default if no peer tells."""
        group, budgets = self._router.known(key)[1], []
        with suppress(KvError):
            found = await peer_statuses(self._router.rpc, {at: at for at in group.addresses}) if group else {}
            budgets = [status["past"]["budget_bytes"] for status in found.values() if "past" in status]
        return max(budgets, default=PAST_BYTES)
