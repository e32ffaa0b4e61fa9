"""The name of `shardkv.wire.protocol` until 0.10.0. Users' pickles of checks and steps refer to it."""

from shardkv.wire.protocol import *  # noqa: F403
