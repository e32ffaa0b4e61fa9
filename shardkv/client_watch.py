"""The public names of watches. Their code is in `shardkv.client.watch`."""

from shardkv.client.watch import Change as Change
from shardkv.client.watch import Watch as Watch
