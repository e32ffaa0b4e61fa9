"""The public names of the locks. Their code is in `shardkv.client.lock` and `sync_lock`."""

from shardkv.client.lock import Lock as Lock
from shardkv.client.sync_lock import SyncLock as SyncLock
