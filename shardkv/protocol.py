"""An alias of `shardkv.wire.protocol`, under its name until 0.10.0. Users' pickles of checks and steps refer to it."""

from shardkv.wire.protocol import *  # noqa: F403
