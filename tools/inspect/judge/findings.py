"""The module of `Finding` in old pickles."""

from shardkv.tools.inspect.checks.findings import *  # noqa: F403
