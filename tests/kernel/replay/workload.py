"""The run that is recorded, and the trial's own record of what was acknowledged in it."""

from __future__ import annotations

import sqlite3
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import closing
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import shardkv
from tests.kernel.replay.cluster import ADDRESSES, CONTROLLERS, SHARD_PEERS, Cluster
from tests.kernel.trial import LIMIT_S, progress, wait_for

BACKUP, EMBEDDED = "monday.backup", "notes"
"""Names in the recorded file system."""


@dataclass(frozen=True)
class Facts:
    """What had been acknowledged at one moment of the run."""

    step: str = "first start"
    keys: int = 0
    """The cluster has stored the keys with the numbers below this one."""
    configurations: tuple[set[int], ...] = ()
    """The groups of configuration 1, 2 and so on."""
    valid_tokens: tuple[str, ...] = ()
    """The names of tokens that the controllers have created, and that nobody has begun to revoke."""
    revoked_tokens: tuple[str, ...] = ()
    stored_tokens: tuple[str, ...] = ()
    """Those of both kinds whose present standing the shard peers have stored."""
    backup_keys: int = 0
    embedded_keys: int = 0
    default_commits: tuple[str, ...] = ()
    """The SQLite databases that have committed an order with the default settings."""
    extra_commits: tuple[str, ...] = ()
    """Those that have done so with `synchronous=EXTRA`."""


def key(number: int) -> bytes:
    return b"key-%d" % number


def value(number: int) -> bytes:
    """Return a value of 6, 240 or 9,000 bytes. The largest spans several pages of LMDB."""
    return b"%06d" % number * (1, 40, 1500)[number % 3]


class Workload:
    """The run in `folder`, whose disk is recorded in `log`."""

    def __init__(self, cluster: Cluster, folder: Path, log: Path) -> None:
        self._cluster, self._folder, self._log = cluster, folder, log
        self._facts = Facts()
        self._history = [(0, self._facts)]
        self.tokens: dict[str, str] = {}
        """The secret of each token, by its name."""

    def facts_before(self, position: int) -> Facts:
        """Return what was acknowledged before the entry at this position of the log was written."""
        return next(facts for log_size, facts in reversed(self._history) if log_size <= position)

    def _note(self, **changes: Any) -> None:
        # QEMU logs a flush before it answers it. So the log already has each flush that an acknowledgement relies on.
        self._facts = replace(self._facts, **changes)
        self._history.append((self._log.stat().st_size, self._facts))

    def _step(self, name: str) -> None:
        progress(f"recording: {name}")
        self._note(step=name)

    def run(self) -> None:
        with self._cluster:
            self._step("first start")
            self._cluster.start(*ADDRESSES, found=True)
            self._cluster.wait_until_healthy()
            self._put(1)
            wait_for("the first configuration", self._cluster.configuration)
            self._note(configurations=({1},))
            self._step("writes")
            self._put(14)
            self._change({1, 2}, "join", 2, "--address", ADDRESSES["server-2-0"])
            self._snapshot()
            self._add_tokens()
            self._step("restart")
            self._stop_all()
            self._cluster.start(*ADDRESSES)
            self._put(6)
            self._revoke_token()
            self._change({2}, "leave", 1)
            self._step("backup")
            self._cluster.command("backup", self._folder / BACKUP)
            self._note(backup_keys=self._facts.keys)
            self._step("stop")
            self._stop_all()
        self._use_embedded_store()
        self._use_sqlite()

    def _put(self, count: int) -> None:
        with shardkv.connect_sync(CONTROLLERS.split(","), deadline_s=LIMIT_S) as kv:
            for number in range(self._facts.keys, self._facts.keys + count):
                kv.put(key(number), value(number))
                self._note(keys=number + 1)

    def _change(self, groups: set[int], verb: str, *words: object) -> None:
        """Change the configuration, and write until that is done."""
        self._step(verb)
        with ThreadPoolExecutor() as threads:
            change = threads.submit(self._cluster.command, "ctrl", verb, *words)
            while not wait([change], timeout=0.03).done:
                self._put(1)
            change.result()
        self._note(configurations=(*self._facts.configurations, groups))

    def _snapshot(self) -> None:
        """Compact all logs, while one controller is down. It then has to install a snapshot."""
        self._step("snapshot")
        self._cluster.stop("server-0-2")
        self._cluster.snapshot("server-0-0", "server-0-1")
        for name in SHARD_PEERS:
            self._cluster.snapshot(name)
        self._cluster.start("server-0-2")
        self._put(6)
        self._cluster.wait_until_healthy()

    def _add_tokens(self) -> None:
        self._step("new token")
        for name in ("shop", "former"):
            self.tokens[name] = self._cluster.command("token", "add", name).split()[0]
            self._note(valid_tokens=(*self._facts.valid_tokens, name))
            self._wait_for_shard_peers(name, accepted=True)

    def _revoke_token(self) -> None:
        self._step("revoked token")
        self._note(valid_tokens=("shop",), stored_tokens=("shop",))  # for now, a peer may accept the other or not
        self._cluster.command("token", "remove", "former")
        self._note(revoked_tokens=("former",))
        self._wait_for_shard_peers("former", accepted=False)

    def _wait_for_shard_peers(self, token: str, *, accepted: bool) -> None:
        wait_for(
            f"the shard peers to learn of the token {token}",
            lambda: all(self._cluster.accepts(name, self.tokens[token]) == accepted for name in SHARD_PEERS),
        )

    def _stop_all(self) -> None:
        # A peer stores its tokens in the background, and tells nobody when it is done. But it waits for that to stop.
        self._cluster.stop(*reversed(ADDRESSES))
        self._note(stored_tokens=self._facts.valid_tokens + self._facts.revoked_tokens)

    def _use_embedded_store(self) -> None:
        self._step("embedded store")
        with shardkv.open_sync(self._folder / EMBEDDED) as kv:
            for number in range(6):
                kv.put(key(number), value(number))
                self._note(embedded_keys=number + 1)

    def _use_sqlite(self) -> None:
        self._step("SQLite")
        # Three times, because a periodic commit of the file system may happen to save one order.
        for number in range(3):
            self._commit_order(name := f"default-{number}.db", "")
            self._note(default_commits=(*self._facts.default_commits, name))
            self._commit_order(name := f"extra-{number}.db", "PRAGMA synchronous=EXTRA")
            self._note(extra_commits=(*self._facts.extra_commits, name))

    def _commit_order(self, name: str, pragma: str) -> None:
        with closing(sqlite3.connect(self._folder / name)) as db:
            db.executescript("PRAGMA synchronous=EXTRA; CREATE TABLE orders (item)")
        with closing(sqlite3.connect(self._folder / name)) as db:
            db.execute(pragma)
            db.execute("INSERT INTO orders VALUES ('tea')")
            db.commit()
