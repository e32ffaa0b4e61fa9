"""The former location of `Finding`, kept so that old pickles can be loaded."""

from shardkv.tools.inspect.checks.findings import *  # noqa: F403
