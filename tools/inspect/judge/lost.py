"""The former location of `LostWrite`, kept so that old pickles can be loaded."""

from shardkv.tools.inspect.lost_writes.search import *  # noqa: F403
