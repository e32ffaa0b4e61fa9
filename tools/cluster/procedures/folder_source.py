"""Fill a new cluster with the keys of a folder that `shardkv.open` has made: `shardkv up --from FOLDER`.

The folder acts as the source of a change in which each shard moves to its first group (`shardkv.ctrler.moves`). It has
the number of the first configuration. When the controllers make that configuration, they find its shards installed. So
the keys keep their versions, their expiry and the numbers of their changes. For several shards they are sorted in a
temporary file (`shardkv.tools.backup.sorter`), when they are first wanted. `up` puts that file on the new cluster's
disk.

**The rule**: all this can be repeated until everything is copied, but only with the same keys. So `cluster.toml` has
their hash until then.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import closing, contextmanager
from functools import cached_property
from pathlib import Path
from random import SystemRandom

from shardkv.client.api import Client, make_client
from shardkv.client.group_caller import GroupCaller
from shardkv.config import ShardConfig
from shardkv.ctrler.rebuild import fetch_shard_listing
from shardkv.embedded import is_store, open_folder
from shardkv.errors import KvError, Refused
from shardkv.machine.kv_machine import KvMachine
from shardkv.machine.pages import Page, checked_page, read_page
from shardkv.machine.shards import State, shard_key_prefix
from shardkv.machine.versioned import decode_row
from shardkv.peer.kvsrv import group_time_if_started_at
from shardkv.peer.replica import wall_ms
from shardkv.places import MANIFEST_FILE
from shardkv.raftlog.codec import CodecError
from shardkv.raftlog.net.base import RpcClient
from shardkv.store.engine import ReadTxn, StoreError
from shardkv.tools.backup.file import HashedPage
from shardkv.tools.backup.floor import min_config_num_for_change_counter
from shardkv.tools.backup.restore import GroupAddresses, ShardInstaller, first_config, publish_config
from shardkv.tools.backup.sorter import Sorter
from shardkv.tools.backup.source import FrozenGroupStandIn
from shardkv.tools.backup.take import SHARD_PROGRESS_TIMEOUT_S
from shardkv.tools.cluster.errors import ClusterError
from shardkv.tools.cluster.files.settings import Manifest
from shardkv.tools.cluster.old_keys import KeySource, in_process_controller, wait_for_served_level
from shardkv.tools.cluster.remote.peer_calls import controller_client
from shardkv.wire.limits import MAX_PAGE_BYTES
from shardkv.wire.shard_copy import ShardSummary


class EmbeddedStoreKeySource(KeySource):
    """The keys of an embedded store, split into the shards of a new cluster. It serves as the `ReadOnlyShardRows` of a
    `FrozenGroupStandIn`."""

    def __init__(self, view: ReadTxn, sorter: Sorter) -> None:
        """Read the store through `view`. `sorter` must be empty, and have as many shards as the cluster."""
        self.shards = sorter.shards
        self._view = view
        self._sorter = sorter
        machine = KvMachine()
        record = machine.record(view, 0)
        self.hash = machine.state_hash(view).hex()
        if record.time_ms:  # it has had keys that expire, and their time went on while the folder was closed
            record = record._replace(time_ms=group_time_if_started_at(machine, view, wall_ms()))
        self._record = record
        self._opened = time.monotonic()

    def _folder_page(self, after: bytes, max_bytes: int) -> Page:
        return read_page(self._view, shard_key_prefix(0, self._record), after, max_bytes, with_sessions=False)

    @cached_property
    def _sort_into_shards(self) -> Sorter:
        """The sorter, after all rows have been verified, counted and sorted into shards. With a single shard the rows
        are already in order, so they are only counted. Raises `StoreError`."""
        sorter, after = self._sorter, b""
        while entries := self._folder_page(after, MAX_PAGE_BYTES).entries:
            try:
                rows, _, after = checked_page(entries, after, 0, 1)
            except CodecError as error:
                raise StoreError(f"the folder's keys are damaged: {error}") from error
            for shard, part in sorter.split(HashedPage(entries, rows, rows.hashes()), 0, 1):
                if self.shards == 1:
                    sorter.count(shard, part)
                else:
                    sorter.add(shard, 0, part)
        sorter.merge()
        return sorter

    def check(self) -> None:
        """Read and verify all of the store's keys. Raises `StoreError` if they are damaged."""
        self.summary(0)

    async def fill(
        self, rpc: RpcClient, manifest: Manifest, groups: GroupAddresses, tell: Callable[[str], None]
    ) -> None:
        """Install the store's keys in `groups`, waiting for groups that do not answer. If the store was itself
        restored, also publish a first configuration whose number fits its version floor. Raises `StoreError`,
        `ClusterError` and `Unavailable`."""
        config = first_config(
            self.shards, groups, min_config_num_for_change_counter(self._record.changes) if self._record.floor else 1
        )
        targets = {gid: GroupCaller(rpc, gid, addresses, rng=SystemRandom()) for gid, addresses in groups.items()}
        level = await wait_for_served_level(rpc, manifest, SHARD_PROGRESS_TIMEOUT_S)
        await ShardInstaller(config, level).install_all(FrozenGroupStandIn(self, None), targets, tell)
        if self._record.floor:
            await publish_config(in_process_controller(rpc, manifest), config, groups, wall_ms)
            return
        routing = await controller_client(rpc, manifest.controllers).routing(deadline_s=None)
        if (config_now := routing.current if routing.current.num else routing.next) is not None:
            await self._check_after_join(targets, config_now, make_client(rpc, manifest.controllers, SystemRandom()))

    async def _check_after_join(self, targets: Mapping[int, GroupCaller], config: ShardConfig, client: Client) -> None:
        """Check for lost keys after somebody else has joined a group during the copy.

        Such a join creates the missing shards empty, with the copy's configuration number, so the `ShardInstaller`
        takes them for finished. Raise `ClusterError` if a shard that should have keys is certainly not the copy.
        After enough writes a created shard looks like a copied one, so also raise it unless `client` finds every key.
        """
        held = {
            gid: (await fetch_shard_listing(targets[gid], SHARD_PROGRESS_TIMEOUT_S)).shards
            for gid in targets.keys() & config.shards
        }
        lacking = 0
        for shard, gid in enumerate(config.shards):
            if (record := held.get(gid, {}).get(shard)) is None:  # the first change creates it, if it has not yet
                is_created = config.num == 1
            else:  # the copy has the folder's count of changes, and that never falls
                is_created = record.state == State.SERVING and record.changes < self._record.changes
            lacking += is_created and any(self._live_versions(shard))
        if not lacking and await self._finds_all_keys(client):
            return
        loss = f"{lacking} of {self.shards} shards lack their keys" if lacking else "keys may be missing"
        raise ClusterError(
            f"a group has joined during the copy, and {loss}. The folder still has all: copy it "
            f"into a new --dir. To keep this cluster as it is, remove `source` from {MANIFEST_FILE}"
        )

    async def _finds_all_keys(self, client: Client) -> bool:
        """Return whether the cluster has each key that has not expired, in the store's version or a later one."""
        for shard in range(self.shards):
            for versions in filter(None, self._live_versions(shard)):
                for key, found in (await client.get_many(versions)).items():
                    if isinstance(found, KvError) or found.version < versions[key]:
                        return False
        return True

    def _live_versions(self, shard: int) -> Iterator[dict[bytes, int]]:
        """Yield the versions of the keys of `shard` that have not expired, a page at a time."""
        after = b""
        while entries := self.page(shard, after, MAX_PAGE_BYTES).entries:
            columns, _, after = checked_page(entries, after, shard, self.shards)
            now_ms = self.summary(shard).time_ms
            rows = {key: decode_row(b"", key, row) for key, row in zip(*columns, strict=True)}
            yield {key: row.version for key, row in rows.items() if not 0 < row.expires_ms <= now_ms}

    def summary(self, shard: int) -> ShardSummary:
        """Return the totals of `shard`, with the store's change counter, time and version floor. See
        `ReadOnlyShardRows`."""
        summary = self._sort_into_shards.summary(shard)
        record, since_ms = self._record, int((time.monotonic() - self._opened) * 1000)
        return summary._replace(
            changes=record.changes,
            removed=record.removed,
            time_ms=record.time_ms and record.time_ms + since_ms,
            floor=record.floor,
        )

    def page(self, shard: int, after: bytes, max_bytes: int) -> Page:
        """Return the next page of `shard`'s rows after the position `after`. See `ReadOnlyShardRows`."""
        return (
            self._folder_page(after, max_bytes)
            if self.shards == 1
            else self._sort_into_shards.page(shard, after, max_bytes)
        )


@contextmanager
def open_embedded_key_source(
    folder: Path, shards: int, cluster: Path | None = None
) -> Iterator[EmbeddedStoreKeySource]:
    """Open the embedded store in `folder` as the key source for a cluster with `shards` shards. Nobody else can write
    to it meanwhile.

    The temporary sort file goes into the folder `cluster`, which must exist by the time keys are read. Raises `Refused`
    if `folder` is not a store, `Unavailable` if it is in use, and `StoreError`.
    """
    if not is_store(folder):
        raise Refused(f"{folder} is not a folder that shardkv.open has made")
    engine = open_folder(folder)
    try:
        with engine.read() as view, closing(Sorter(shards, folder=cluster)) as sorter:
            yield EmbeddedStoreKeySource(view, sorter)
    finally:
        engine.close()
