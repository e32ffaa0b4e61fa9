"""The warning that `delete --prefix` gives when it deletes so much that a group's recent past cannot hold it all, so
that an undo may need a backup."""

from __future__ import annotations

from collections import Counter
from contextlib import suppress

from shardkv.client.router import Router
from shardkv.errors import KvError
from shardkv.peer.settings import DEFAULT_UNDO_LOG_BYTES
from shardkv.tools.cluster.remote.peer_calls import peer_statuses
from shardkv.tools.common.failure import warn

ROW_OVERHEAD_BYTES = 32
"""The approximate space that a deleted row takes in the recent past, in addition to its value and twice its key."""
BUDGET_CHECK_THRESHOLD_BYTES = 64 << 10
"""The number of bytes to delete in a group below which that group is not asked for the size limit of its recent
past."""
USABLE_BUDGET_FRACTION = 0.75
"""The fraction of the recent past's size limit that is assumed to be available for the deletes. The past is dropped in
whole files, and also holds other writes."""


class UndoBudgetWarner:
    """A tally of the bytes that are about to be deleted in each group. It warns, once per group, when they may not fit
    in that group's recent past."""

    def __init__(self, router: Router) -> None:
        self._router = router
        self._sizes: Counter[int] = Counter()
        self._budgets: dict[int, float] = {}

    async def count(self, key: bytes, value: bytes) -> None:
        """Add the row (`key`, `value`), which is about to be deleted, to its group's tally, and warn if the tally
        exceeds the budget."""
        gid = self._router.owner(key)
        self._sizes[gid] += 2 * len(key) + len(value) + ROW_OVERHEAD_BYTES
        if self._sizes[gid] < BUDGET_CHECK_THRESHOLD_BYTES:
            return
        if gid not in self._budgets:
            self._budgets[gid] = await self._budget_for(key)
        if self._sizes[gid] > USABLE_BUDGET_FRACTION * self._budgets[gid]:
            warn(
                f"this delete fills the recent past of group {gid} (past_bytes = {self._budgets[gid]}), so you may need "
                "a backup to undo it"
            )
            self._budgets[gid] = float("inf")

    async def _budget_for(self, key: bytes) -> int:
        """Return the size limit of the recent past in the group that owns `key`: the largest that any of its peers
        reports, or the default if none does."""
        group, budgets = self._router.known(key)[1], []
        with suppress(KvError):
            found = await peer_statuses(self._router.rpc, {at: at for at in group.addresses}) if group else {}
            budgets = [status["past"]["budget_bytes"] for status in found.values() if "past" in status]
        return max(budgets, default=DEFAULT_UNDO_LOG_BYTES)
