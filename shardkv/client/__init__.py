"""The client. It knows the protocol, and nothing of how peers keep their state.

group_caller, controller_caller    calls to one group, until the deadline
router                             which group serves a shard
session, compare                   writes that take effect once
in_flight                          how much may be on its way at a time
many, scan, watch, lock            calls on many keys, scans, watches and locks
first_attempt                      the usual case of a call, done where the caller is
drivers, asyncio_driver            one request and its reply: on Trio, in a thread, on asyncio
loop, background                   a Trio loop for clients on asyncio and in threads, and a client's life in it
presence                           a client of threads in each process, until it is dropped
runtime                            where the calls of a client run: on Trio, on asyncio or in threads
core                               a read or a write, until its outcome or its deadline
options                            the arguments of `connect`
api, connecting                    `Client` and `connect`
sync                               `SyncClient` and `connect_sync`
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from shardkv.client.api import Client as Client
    from shardkv.client.api import Options as Options
    from shardkv.client.connecting import connect as connect
    from shardkv.client.scan import Scan as Scan
    from shardkv.client.sync import SyncClient as SyncClient
    from shardkv.client.sync import SyncScan as SyncScan
    from shardkv.client.sync import SyncWatch as SyncWatch
    from shardkv.client.sync import connect_sync as connect_sync
    from shardkv.replies import Row as Row
    from shardkv.replies import Versioned as Versioned

_NAMES = (
    *("Client", "Options", "Row", "Scan", "SyncClient", "SyncScan", "SyncWatch", "Versioned"),
    *("connect", "connect_sync"),
)


if not TYPE_CHECKING:  # or a type checker would accept any name

    def __getattr__(name: str) -> Any:
        """Load a name when it is first used. A peer needs only the callers."""
        if name not in _NAMES:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        return getattr(import_module("shardkv.client.options" if name == "Options" else "shardkv"), name)

    def __dir__() -> list[str]:
        """The public names, loaded or not, for tab completion."""
        return [*_NAMES, *(name for name in globals() if name.startswith("__"))]
