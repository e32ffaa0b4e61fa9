"""A peer that compacts its log at a few KiB, for `used_cluster`. It takes the arguments of `shardkv.tools.serve`."""

import dataclasses
import sys

from shardkv.raftlog.limits import NodeLimits
from shardkv.tools import serve


def with_short_log(*args, read=serve.read_settings):
    settings = read(*args)
    size = 32 << 10 if settings.gid else 4 << 10
    return dataclasses.replace(settings, node_limits=NodeLimits(log_bytes=size, keep_bytes=size // 4, behind_bytes=0))


if __name__ == "__main__":
    serve.read_settings = with_short_log
    sys.exit(serve.main())
