"""Old names that work without `shardkv.legacy`. Peers and commands import this module, so it must stay cheap."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from operator import attrgetter
from typing import Any, TypeVar

C = TypeVar("C", bound=type)
Row = dict[str, Any]

# --- members and arguments -------------------------------------------------------------------------------------------


def _set_link_conditions_between(proxy: Any, some: Iterable[str], others: Iterable[str], conditions: Any) -> None:
    from shardkv.tools.common.cuts import links_between

    proxy.set_all(sorted(links_between(some, others)), conditions)


def _partition_proxy_network(proxy: Any, sides: Sequence[Iterable[str]]) -> None:
    parts = [set(side) for side in sides]
    for number, side in enumerate(parts):
        for other in parts[number + 1 :]:
            _set_link_conditions_between(proxy, side - other, other - side, proxy._CUT)


LOCAL_CLUSTER_ATTRIBUTES = (
    *("add_group", "remove_group", "down", "kill_all", "status", "running", "peer"),
    *("address", "manifest", "process", "settings", "processes", "routes", "tell"),
    *("locked", "prepare", "start_one", "wait_leaders", "leader_of"),
)
"""The members that `ProcessCluster` inherited from `LocalCluster` in the first release."""

OLD_ATTRIBUTES_BY_CLASS: dict[str, dict[str, Callable[[Any], Any]]] = {
    "Layout": {"retain_bases": lambda layout: layout.keep_exports},
    "ProcessCluster": {
        "clerk": lambda cluster: cluster.client,
        **{name: attrgetter(f"_local.{name}") for name in LOCAL_CLUSTER_ATTRIBUTES},
    },
    "Proxy": {
        "way": lambda proxy: proxy.link,
        "set_between": lambda proxy: partial(_set_link_conditions_between, proxy),
        "split": lambda proxy: partial(_partition_proxy_network, proxy),
    },
    "SimCluster": {
        "clerk": lambda cluster: partial(cluster.client, own_controller=True),
        "service_clerk": lambda cluster: partial(cluster.client, own_controller=False),
        "controller_clerk": lambda cluster: cluster.controller_client,
    },
}
"""For each class name, its old members, each with a function that computes it from an instance."""


def with_old_attributes(cls: C) -> C:
    """Give the objects of a class their old members. `dir`, `help` and the API pages do not show them."""
    members = OLD_ATTRIBUTES_BY_CLASS[cls.__name__]

    def old_member(self: object, name: str) -> Any:
        return members[name](self) if name in members else object.__getattribute__(self, name)

    def set_member(self: Any, name: str, value: Any) -> None:
        object.__setattr__(vars(self).get("_local", self) if name in ("routes", "tell") else self, name, value)

    cls.__getattr__ = old_member  # type: ignore[attr-defined]
    if cls.__name__ == "ProcessCluster":
        cls.__setattr__ = set_member  # type: ignore[assignment]
    return cls


def translate_old_layout_fields(fields: Mapping[str, Any]) -> dict[str, Any]:
    """Return the keyword arguments `fields` of a `Layout`, with old names replaced by current ones."""
    found = dict(fields)
    if "retain_bases" in found:
        found["keep_exports"] = found.pop("retain_bases")
    return found


# --- faults and failpoints -------------------------------------------------------------------------------------------

OLD_FAULT_NAMES = {
    "partition-one": "partition-isolate",
    "partition-leader": "partition-isolate",
    "partition-halves": "partition-minority",
}
"""The old fault names of `shardkv chaos --faults`, mapped to the current ones."""

OLD_FAILPOINT_PREFIXES = {"image.": "snapshot.", "purge.": "compact.", "start.mend.": "start.repair."}
"""The old prefixes of failpoint names, mapped to the current ones."""


def translate_old_failpoint_setting(text: str) -> str:
    """Return the failpoint setting `text` (NAME=ACTION) with an old name replaced by the current one."""
    for old, new in OLD_FAILPOINT_PREFIXES.items():
        if text.strip().startswith(old):
            return text.replace(old, new, 1)
    return text


# --- JSON ------------------------------------------------------------------------------------------------------------

OLD_JSON_KEYS_BY_COMMAND = {
    "status": {"refill": "needs_snapshot", "odd": "diverged", "mended": "repaired"},
    "diff": {"purged": "compacted"},
    "history": {"told_from": "start"},
    "replay": {"base": "start"},
}
"""For each command, the old keys of its JSON output, mapped to the current keys with the same values."""


def with_old_keys(command: str, row: Row) -> Row:
    """Return the JSON object `row` that `command` prints, with the old keys added."""
    found = row | {old: row[new] for old, new in OLD_JSON_KEYS_BY_COMMAND.get(command, {}).items() if new in row}
    if command == "status" and "scrub" in row:
        found["scrub"] = {**row["scrub"], "mended": row["scrub"]["repaired"]}
    if command == "diff" and row.get("first_difference"):
        found["first_difference"] = with_old_keys(command, row["first_difference"])
    if command == "timeline" and row["kind"] == "crash":
        found["since_ms"] = row["time_ms"]
    return found


# --- child processes -------------------------------------------------------------------------------------------------


def child_options_for_old_imports(option: str) -> tuple[str, ...]:
    """Return the options that give a child process the old import names, if this process has them. `option` is "-m" for
    Python, before its own "-m", and "-p" for pytest."""
    return (option, "shardkv.legacy") if "shardkv.legacy" in sys.modules else ()
