"""The public names of watches. Their code is in `shardkv.client.watch` and `shardkv.replies`."""

from shardkv.client.watch import Watch as Watch
from shardkv.replies import Change as Change
