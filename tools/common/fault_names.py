"""The names of faults. A name means the same in both simulators and in `shardkv chaos`: see
`docs/reference/faults.md`."""

from __future__ import annotations

from collections.abc import Collection, Iterable

from shardkv.tools.common.cuts import CUTS

FAULT_ALIASES = (
    ("crash", "lost-writes"),
    ("loss", "lossy-links"),
    ("slow", "slow-links"),
    ("slow-disk", "disk-slow"),
    ("disk-error", "disk-errors"),
    ("snapshot", "leave-behind"),
    *((cut, f"partition-{cut}") for cut in CUTS),
)
"""Pairs of a fault's name and its alias."""
CONNECTION_FAULTS = ("reset", "silent-links", "clogged-links", "unreachable", "dns-error")
"""A test that asks for the kind of fault "connections" gets these faults."""


def resolve_alias(name: str, known: Collection[str]) -> str:
    """Return the name in `known` for the same fault as `name`, or `name` itself if there is none."""
    return next((other for same in FAULT_ALIASES if name in same for other in same if other in known), name)


def resolve_fault_kinds(kinds: Iterable[str], known: Collection[str]) -> tuple[str, ...]:
    """Translate the user's fault names `kinds` into their names in `known`. As in `chaos`, "partition" stands for all
    cuts. "connections" stands for the faults of connections, and "all" for all that are known. Raises `ValueError`."""
    groups: dict[str, Iterable[str]] = {"partition": CUTS, "connections": CONNECTION_FAULTS, "all": known}
    found: list[str] = []
    for kind in [kinds] if isinstance(kinds, str) else kinds:
        found += groups[kind] if kind in groups and set(groups[kind]) <= set(known) else [resolve_alias(kind, known)]
    if unknown := [kind for kind in found if kind not in known]:
        names = (resolve_alias(name, [same[0] for same in FAULT_ALIASES]) for name in known)
        usable = ", ".join(name for name, group in groups.items() if set(group) <= set(known))
        raise ValueError(f"there is no fault {unknown[0]!r}; there are {', '.join(names)}, and the groups {usable}")
    return tuple(found)
