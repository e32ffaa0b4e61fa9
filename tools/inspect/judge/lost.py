"""The module of `LostWrite` in old pickles."""

from shardkv.tools.inspect.lost_writes.search import *  # noqa: F403
