"""A sharded, replicated key/value store.

`open` and `open_sync` open a store in a folder, without a server. `connect` and `connect_sync` open a client of a
cluster, with the same calls. See `shardkv.client`.

`machine` is what a group replicates, `peer` the process around it, and `redis` its port for Redis' clients. `protocol` is
the format of requests, replies and commands, and `replies` decodes replies. They stand on `shardkv.raftlog` and
`shardkv.store`. They do not know `shardkv.ctrler`, which moves shards between groups.

PYTEST_DONT_REWRITE: without this word, pytest warns if a program has imported shardkv before it starts pytest.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from shardkv.version import VERSION as _VERSION

if TYPE_CHECKING:
    from shardkv import client as client
    from shardkv import client_watch as client_watch
    from shardkv import lock as lock
    from shardkv import txn as txn
    from shardkv.client.api import Client as Client
    from shardkv.client.connecting import connect as connect
    from shardkv.client.lock import Lock as Lock
    from shardkv.client.scan import Scan as Scan
    from shardkv.client.sync import SyncClient as SyncClient
    from shardkv.client.sync import SyncScan as SyncScan
    from shardkv.client.sync import SyncWatch as SyncWatch
    from shardkv.client.sync import connect_sync as connect_sync
    from shardkv.client.sync_lock import SyncLock as SyncLock
    from shardkv.client.watch import Watch as Watch
    from shardkv.config import ShardConfig as ShardConfig
    from shardkv.embedded import open as open
    from shardkv.embedded import open_sync as open_sync
    from shardkv.errors import KvError as KvError
    from shardkv.errors import LockHeld as LockHeld
    from shardkv.errors import LockLost as LockLost
    from shardkv.errors import Maybe as Maybe
    from shardkv.errors import NoKey as NoKey
    from shardkv.errors import NotANumber as NotANumber
    from shardkv.errors import Refused as Refused
    from shardkv.errors import SeveralShards as SeveralShards
    from shardkv.errors import Unavailable as Unavailable
    from shardkv.errors import VersionMismatch as VersionMismatch
    from shardkv.replies import Change as Change
    from shardkv.replies import Row as Row
    from shardkv.replies import Versioned as Versioned

_HOMES = {
    "Change": "replies",
    "LockHeld": "errors",
    "LockLost": "errors",
    "NotANumber": "errors",
    "SeveralShards": "errors",
    "Client": "client.api",
    "Row": "replies",
    "Versioned": "replies",
    "SyncClient": "client.sync",
    "connect": "client.connecting",
    "connect_sync": "client.sync",
    "open": "embedded",
    "open_sync": "embedded",
    "ShardConfig": "config",
    "KvError": "errors",
    "Maybe": "errors",
    "NoKey": "errors",
    "Refused": "errors",
    "Unavailable": "errors",
    "VersionMismatch": "errors",
}
__all__ = sorted(_HOMES)
_HOMES |= {  # not in `__all__`: `from shardkv import *` must not replace the `Lock` that a program has from `threading`
    "Lock": "client.lock",
    "Scan": "client.scan",
    "SyncLock": "client.sync_lock",
    "SyncScan": "client.sync",
    "SyncWatch": "client.sync",
    "Watch": "client.watch",
}
__version__ = _VERSION


if not TYPE_CHECKING:  # or a type checker would accept any name

    def __getattr__(name: str) -> Any:
        """Load the client's names when they are first used. A peer that starts does not need them."""
        from importlib import import_module

        if name == "Clerk":  # of the first release, see `shardkv.tools.legacy`
            name = "Client"
        if name in ("client", "client_watch", "lock", "txn"):  # the API page names classes by these modules
            return import_module(f"shardkv.{name}")
        if name not in _HOMES:
            raise AttributeError(f"module 'shardkv' has no attribute {name!r}")
        return getattr(import_module(f"shardkv.{_HOMES[name]}"), name)

    def __dir__() -> list[str]:
        """The public names, loaded or not, for tab completion and `help`."""
        return [*_HOMES, "txn", *(name for name in globals() if name.startswith("__"))]
