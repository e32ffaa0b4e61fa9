"""The public names of the locks. Their code is in `shardkv.client.lock`."""

from shardkv.client.lock import Lock as Lock
from shardkv.client.lock import SyncLock as SyncLock
