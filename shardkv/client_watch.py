"""The public names of watches. Their code is in `shardkv.client.watch` and `shardkv.wire.replies`."""

from shardkv.client.watch import Watch as Watch
from shardkv.wire.replies import Change as Change
