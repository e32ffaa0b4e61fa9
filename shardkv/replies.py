"""An alias of `shardkv.wire.replies`, under its name until 0.10.0. Users' pickles of results refer to it."""

from shardkv.wire.replies import *  # noqa: F403
