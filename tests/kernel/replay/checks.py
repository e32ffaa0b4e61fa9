"""What a mounted state must pass. Each check raises `Failed`, or an error of shardkv."""

from __future__ import annotations

import json
import sqlite3
from collections.abc import Iterable, Mapping
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import shardkv
import shardkv.disks
from tests.kernel.replay.cluster import ADDRESSES, CONTROLLERS, SHARD_PEERS, Cluster
from tests.kernel.replay.workload import BACKUP, EMBEDDED, Facts, key, value
from tests.kernel.trial import LIMIT_S, Failed, wait_for


def check_files(folder: Path, facts: Facts) -> None:
    """Check the state without starting a peer."""
    _check_with_inspect(folder / "data", facts)
    if facts.backup_keys or (folder / BACKUP).exists():  # a backup gets its name only when it is complete
        _check_keys("the backup", _stored_values(folder / BACKUP), facts.backup_keys)
    if facts.embedded_keys and (verdict := shardkv.disks.open(folder / EMBEDDED).verdict()).result != "fine":
        raise Failed(f"inspect reports of the embedded store: {verdict.findings[0].text}")
    if facts.embedded_keys or (folder / EMBEDDED).exists():
        with shardkv.open_sync(folder / EMBEDDED) as kv:
            _check_keys("the embedded store", {row.key: row.value for row in kv.scan()}, facts.embedded_keys)
    if lost := lost_orders(folder, facts.extra_commits):
        raise Failed(f"SQLite has lost a commit in spite of synchronous=EXTRA: {', '.join(lost)}")


def _check_with_inspect(data: Path, facts: Facts) -> None:
    try:
        disks = shardkv.disks.open(data)
        severities = ("fault", "unchecked") if facts.configurations else ("fault",)
        for finding in disks.verdict().findings:
            if finding.severity in severities:
                raise Failed(f"inspect reports: {finding.text}")
        _check_keys("inspect", _stored_values(data), facts.keys)
        shown = {config.num: set(config.groups) for config in disks.configurations()}
    except shardkv.disks.DiskError:
        if facts.configurations:
            raise
        return  # before the first configuration, inspect may say that it cannot answer
    for num, groups in enumerate(facts.configurations, 1):
        if shown.get(num) != groups:
            raise Failed(f"configuration {num} has the groups {groups}, but inspect shows {shown}")


def _stored_values(path: Path) -> dict[bytes, bytes]:
    return {name: stored for name, (stored, _) in shardkv.disks.cluster_state(path).values.items()}


def _check_keys(who: str, found: Mapping[bytes, bytes], acknowledged: int) -> None:
    """The keys were written one after another, so `found` must be the first ones, with at least those acknowledged."""
    numbers = range(max(acknowledged, len(found)))
    if wrong := [number for number in numbers if found.get(key(number)) != value(number)]:
        raise Failed(f"of {acknowledged} acknowledged keys, {who} lacks these or has wrong values: {wrong}")


def lost_orders(folder: Path, databases: Iterable[str]) -> list[str]:
    """Return those of these SQLite databases that lack their order."""
    lost = []
    for name in databases:
        with closing(sqlite3.connect(folder / name)) as db:
            if db.execute("SELECT * FROM orders").fetchall() != [("tea",)]:
                lost.append(name)
    return lost


def check_start(cluster: Cluster, facts: Facts, tokens: Mapping[str, str]) -> None:
    """Start the cluster on the state, the shard peers first, and use it."""
    is_new = not facts.configurations  # the manual says to remove --found once the cluster is running
    with cluster:
        cluster.start(*SHARD_PEERS, found=is_new)
        for peer in SHARD_PEERS:
            for name in facts.stored_tokens:
                if (accepted := cluster.accepts(peer, tokens[name])) != (name in facts.valid_tokens):
                    mistake = "accepts the revoked" if accepted else "does not know the stored"
                    raise Failed(f"{peer}, started before the controllers, {mistake} token {name}")
        cluster.start(*(name for name in ADDRESSES if name not in SHARD_PEERS), found=is_new)
        cluster.wait_until_healthy()
        with shardkv.connect_sync(CONTROLLERS.split(","), deadline_s=LIMIT_S) as kv:
            values = {row.key: row.value for row in kv.scan()}
            _check_keys("the cluster", values, facts.keys)
            kv.put(key(len(values)), value(len(values)))
        wait_for("the first configuration", cluster.configuration)
        if (num := cluster.configuration()) < len(facts.configurations):
            raise Failed(f"the cluster has configuration {num}, after it acknowledged {len(facts.configurations)}")
        listed = {json.loads(line)["name"] for line in cluster.command("token", "list", "--json").splitlines()}
        if not listed.issuperset(facts.valid_tokens) or listed.intersection(facts.revoked_tokens):
            raise Failed(f"the controllers list the tokens {listed}")
    _check_with_inspect(
        cluster.data, replace(facts, keys=len(values) + 1, configurations=facts.configurations or ({1},))
    )
