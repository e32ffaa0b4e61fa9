"""`ShardConfig`: which group owns which shard (MIT 6.5840 lab 5, "shardcfg"). It is a value: a change makes a new
one.

Every configuration keeps these rules:

* Each shard belongs to a group of the configuration, or to nobody (gid 0).
* A server's name is in one group only.
* Each change adds 1 to the configuration's number, `num`.
* A change moves as few shards as possible (see `_rebalanced`).

A configuration is stored as JSON, in the same bytes as Go's `json.Marshal` writes:
`{"Num":1,"Shards":[1,1],"Groups":{"1":["server-1-0"]}}`. There are no spaces, and the groups are sorted as strings
("10" before "2"). The controllers store this text, so the keys and their order are a format.
"""

from __future__ import annotations

import json
from binascii import crc_hqx
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field
from heapq import heapify, heappop, heappush, heapreplace
from types import MappingProxyType
from typing import Any

# --- shards ----------------------------------------------------------------------------------------------------------

NSHARDS = 12
"""The default number of shards of a new cluster."""

HASH_SLOTS = 1 << 14
"""Each key is in one of these slots. Each shard has a range of slots."""

MAX_SHARDS = HASH_SLOTS

MAX_GID = 1 << 31
"""Shard groups have the numbers 1 to `MAX_GID`. In a configuration, 0 means nobody; elsewhere group 0 is the
controllers."""

MAX_SERVERS_PER_GROUP = 9
"""The most peers of a group."""

MAX_SERVER_NAME_BYTES = 255
"""The longest name of a peer, in bytes of UTF-8."""

MAX_CONFIG_NUM = (1 << 23) - 1
"""The largest number of a configuration, 8 million. Multiplied by 2^40, it must still be a valid tick
(`shardkv.wire.shard_copy.new_empty_shard_summary`)."""

NO_OWNER_GID = 0
"""The "group" of a shard that has no owner."""

_JSON_KEYS = ("Num", "Shards", "Groups")


def slot_of(key: bytes) -> int:
    """Return the slot of a key.

    If the key has a hash tag, only the tag counts: `{ann}/cart` and `{ann}/orders` are in the same slot."""
    begin = key.find(b"{")
    if begin >= 0 and (end := key.find(b"}", begin + 2)) > 0:
        key = key[begin + 1 : end]
    return crc_hqx(key, 0) % HASH_SLOTS


def shard_of(key: bytes, shards: int) -> int:
    """Return the shard of a key, if there are `shards` of them. All shards have about the same number of slots."""
    return slot_of(key) * shards // HASH_SLOTS


def all_in_shard(keys: Collection[bytes], shard: int, shards: int) -> bool:
    """Return whether `shard_of` gives this shard for each key."""
    slots = list(map(slot_of, keys)) if b"{" in b"".join(keys) else [crc_hqx(key, 0) % HASH_SLOTS for key in keys]
    return not slots or min(slots) * shards // HASH_SLOTS == shard == max(slots) * shards // HASH_SLOTS


# --- configurations --------------------------------------------------------------------------------------------------


class _IndexSlot:
    """A base class that gives `ShardConfig` a slot for its cached index, which must not be a field of the dataclass."""

    __slots__ = ("_owned",)
    _owned: dict[int, tuple[int, ...]]
    """The shards of each group, after the first `shards_of`."""


@dataclass(frozen=True, slots=True)
class ShardConfig(_IndexSlot):
    """One configuration, immutable and hashable.

    `shards[s]` is the group that owns shard s, 0 for nobody. `groups` has the names of each group's servers. Raises
    `ValueError` if this is not a valid configuration.
    """

    num: int
    shards: tuple[int, ...]
    groups: Mapping[int, tuple[str, ...]] = field(default_factory=dict)

    def __post_init__(self) -> None:
        if type(self.num) is not int or not 0 <= self.num <= MAX_CONFIG_NUM:
            raise ValueError(
                f"a configuration's number must be an integer in 0..{MAX_CONFIG_NUM}, not {self.num!r:.60}"
            )
        if not 1 <= len(self.shards) <= MAX_SHARDS:
            raise ValueError(f"{len(self.shards)} shards; there must be 1..{MAX_SHARDS}")
        groups = {gid: _checked_servers(gid, servers) for gid, servers in sorted(_checked_gids(self.groups))}
        _check_server_names_unique(groups)
        for shard, gid in enumerate(self.shards):
            if type(gid) is not int or (gid != NO_OWNER_GID and gid not in groups):
                raise ValueError(f"shard {shard} belongs to {gid!r:.60}, which is not a group of the configuration")
        object.__setattr__(self, "shards", tuple(self.shards))
        object.__setattr__(self, "groups", MappingProxyType(groups))

    def __hash__(self) -> int:
        return hash((self.num, self.shards, tuple(self.groups.items())))

    @classmethod
    def initial(cls, shards: int = NSHARDS) -> ShardConfig:
        """Return configuration 0: no groups, and no shard has an owner."""
        if type(shards) is not int or not 1 <= shards <= MAX_SHARDS:
            raise ValueError(f"{shards!r:.60} shards; there must be 1..{MAX_SHARDS}")
        return cls(0, (NO_OWNER_GID,) * shards)

    # --- changes -----------------------------------------------------------------------------------------------------

    def join(self, groups: Mapping[int, Iterable[str]]) -> ShardConfig:
        """Add these groups, and rebalance. `ValueError` if a group is a member already, or if another group uses a
        server's name."""
        added: dict[int, tuple[str, ...]] = {gid: _servers_tuple(gid, names) for gid, names in _checked_gids(groups)}
        for gid in sorted(added):
            if gid in self.groups:
                raise ValueError(f"group {gid} is a member already")
        return _rebalanced(self.num + 1, self.shards, {**self.groups, **added})

    def leave(self, gids: Iterable[int]) -> ShardConfig:
        """Remove these groups, and rebalance. `ValueError` if one is not a member."""
        left = dict(self.groups)
        for gid in gids:
            if left.pop(gid, None) is None:
                raise ValueError(f"group {gid!r:.60} is not a member")
        return _rebalanced(self.num + 1, self.shards, left)

    def move(self, shard: int, gid: int) -> ShardConfig:
        """Give `shard` to the member `gid`, and change nothing else."""
        self._check_shard(shard)
        if gid not in self.groups:
            raise ValueError(f"group {gid!r:.60} is not a member")
        return ShardConfig(self.num + 1, (*self.shards[:shard], gid, *self.shards[shard + 1 :]), self.groups)

    def keeping(self, old: ShardConfig, stay: Collection[int] | None = None) -> ShardConfig:
        """Return this configuration, except that the shards in `stay` keep their owners from `old`.

        A group that joins or leaves in this configuration is a member only if it owns a shard, but an empty `stay`
        changes nothing. If `stay` is None, the shards that have no owner here keep those from `old`, and all groups of
        this configuration stay members.
        """
        if stay is None:
            kept = self.keeping(old, self.shards_of(NO_OWNER_GID))
            return ShardConfig(self.num, kept.shards, {**kept.groups, **self.groups})
        pairs = enumerate(zip(self.shards, old.shards, strict=True))
        shards = tuple(had if shard in stay else gid for shard, (gid, had) in pairs)
        groups = {**old.groups, **self.groups}
        members = (old.groups.keys() & self.groups.keys()) | (set(shards) - {NO_OWNER_GID})
        return ShardConfig(self.num, shards, {gid: groups[gid] for gid in members}) if stay else self

    # --- questions ---------------------------------------------------------------------------------------------------

    def shard_of(self, key: str | bytes) -> int:
        """Return the shard of a key. A str is encoded as UTF-8."""
        return shard_of(key.encode() if isinstance(key, str) else key, len(self.shards))

    def servers_of(self, shard: int) -> tuple[int, tuple[str, ...]]:
        """Return the owner of a shard and its servers; (0, ()) if nobody owns it."""
        self._check_shard(shard)
        gid = self.shards[shard]
        return gid, self.groups.get(gid, ())

    def shards_of(self, gid: int) -> tuple[int, ...]:
        """Return the shards that `gid` owns, in order."""
        if not hasattr(self, "_owned"):
            object.__setattr__(
                self, "_owned", {owner: tuple(its) for owner, its in _shards_by_owner(self.shards).items()}
            )
        return self._owned.get(gid, ())

    def is_member(self, gid: int) -> bool:
        """Return whether the group owns a shard (the labs' `IsMember`).

        A member without shards is only in `config.groups`."""
        return gid != NO_OWNER_GID and gid in self.shards

    def check(self, groups: Iterable[int] | None = None) -> None:
        """Check the configuration, as the labs' `CheckConfig` does.

        Raises `ValueError` unless exactly these `groups` are members, each shard has an owner (if there are groups),
        and no group has two shards more than another. A configuration may fail this after `move`.
        """
        if groups is not None and sorted(groups) != list(self.groups):
            raise ValueError(f"the groups are {list(self.groups)}, not {sorted(groups)}")
        if not self.groups:
            return
        if NO_OWNER_GID in self.shards:
            raise ValueError(f"shard {self.shards.index(NO_OWNER_GID)} has no owner")
        counts = sorted(len(self.shards_of(gid)) for gid in self.groups)
        if counts[-1] > counts[0] + 1:
            raise ValueError(f"unbalanced: one group has {counts[0]} shards, another {counts[-1]}")

    def _check_shard(self, shard: int) -> None:
        if type(shard) is not int or not 0 <= shard < len(self.shards):
            raise ValueError(f"there is no shard {shard!r:.60}: the shards are 0..{len(self.shards) - 1}")

    # --- JSON --------------------------------------------------------------------------------------------------------

    def to_json(self) -> str:
        """Return the configuration as JSON. Equal configurations give equal texts."""
        groups = {str(gid): list(self.groups[gid]) for gid in sorted(self.groups, key=str)}
        text = json.dumps(
            {"Num": self.num, "Shards": self.shards, "Groups": groups}, ensure_ascii=False, separators=(",", ":")
        )
        # Go escapes these three, so that the text is safe inside HTML. Only names of servers can contain them.
        return text.replace("&", "\\u0026").replace("<", "\\u003c").replace(">", "\\u003e")

    @classmethod
    def from_json(cls, text: str | bytes) -> ShardConfig:
        """Parse the text of `to_json`. Raises `ValueError`, which says what is wrong."""
        try:
            # Given bytes, `json` would also accept UTF-16 and UTF-32.
            value = json.loads(
                text if isinstance(text, str) else text.decode(), object_pairs_hook=_dict_without_duplicates
            )
        except json.JSONDecodeError as error:
            raise ValueError(f"not JSON: {error}") from error
        except UnicodeDecodeError as error:
            raise ValueError(f"not UTF-8: {error}") from error
        except RecursionError as error:
            raise ValueError("not a configuration: nested too deeply") from error
        if type(value) is not dict or sorted(value) != sorted(_JSON_KEYS):
            raise ValueError(f"a configuration must have the keys {', '.join(_JSON_KEYS)}, not {value!r:.80}")
        num, shards, groups = (value[key] for key in _JSON_KEYS)
        if type(shards) is not list:
            raise ValueError(f"Shards must be an array of group numbers, not {shards!r:.60}")
        if type(groups) is not dict:
            raise ValueError(f"Groups must be an object with lists of servers, not {groups!r:.60}")
        return cls(
            num, tuple(shards), {_parse_gid(name): _parse_servers(name, names) for name, names in groups.items()}
        )


# --- checks ----------------------------------------------------------------------------------------------------------


def _dict_without_duplicates(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    found = dict(pairs)
    # `json` would silently keep the last one.
    if len(found) != len(pairs):
        raise ValueError(f"a key appears twice: {[key for key, _ in pairs]!r:.80}")
    return found


def _parse_gid(name: str) -> int:
    # Allow one spelling only, or "1" and "01" would be two keys for one group. `MAX_GID` has ten digits.
    if not (name.isdecimal() and len(name) <= 10 and str(int(name)) == name):
        raise ValueError(f"not a group's number: {name!r:.60}")
    return int(name)


def _parse_servers(name: str, names: Any) -> tuple[str, ...]:
    if type(names) is not list:
        raise ValueError(f"the servers of group {name} must be an array of names, not {names!r:.60}")
    return tuple(names)


def _servers_tuple(gid: int, names: Iterable[str]) -> tuple[str, ...]:
    if isinstance(names, str | bytes):
        raise ValueError(f"the servers of group {gid} must be a list of names, not {names!r:.60}")
    return tuple(names)


def _checked_gids(groups: Mapping[int, Any]) -> list[tuple[int, Any]]:
    for gid in groups:
        if type(gid) is not int or not 1 <= gid <= MAX_GID:
            raise ValueError(f"a group's number must be in 1..{MAX_GID}, not {gid!r:.60}")
    return list(groups.items())


def _checked_servers(gid: int, servers: Iterable[str]) -> tuple[str, ...]:
    names = _servers_tuple(gid, servers)
    if not 1 <= len(names) <= MAX_SERVERS_PER_GROUP:
        raise ValueError(f"group {gid} has {len(names)} servers; there must be 1..{MAX_SERVERS_PER_GROUP}")
    for name in names:
        if type(name) is not str or not name.isprintable() or not 1 <= len(name.encode()) <= MAX_SERVER_NAME_BYTES:
            raise ValueError(f"not a valid name for a server of group {gid}: {name!r:.60}")
    return names


def _check_server_names_unique(groups: Mapping[int, tuple[str, ...]]) -> None:
    users: dict[str, int] = {}
    for gid, names in groups.items():
        for name in names:
            if name in users:
                raise ValueError(f"server {name!r} of group {gid} already belongs to group {users[name]}")
            users[name] = gid


# --- balance ---------------------------------------------------------------------------------------------------------


def _shards_by_owner(shards: tuple[int, ...]) -> dict[int, list[int]]:
    """Return the shards of each owner, in order."""
    owned: dict[int, list[int]] = {}
    for shard, gid in enumerate(shards):
        owned.setdefault(gid, []).append(shard)
    return owned


def _rebalanced(num: int, shards: tuple[int, ...], groups: Mapping[int, tuple[str, ...]]) -> ShardConfig:
    """Balance the shards like the labs' `Rebalance`. It works in the same order, so each shard gets the same owner:

    1. The shards without an owner, in order, each go to the group with the fewest shards.
    2. While two groups differ by two or more, the first shard of the fullest group goes to the emptiest.

    Between groups with equally many shards, the one with the smallest gid counts.
    """
    if not groups:
        return ShardConfig(num, (NO_OWNER_GID,) * len(shards), groups)
    owners, had = list(shards), _shards_by_owner(shards)
    owned = {gid: had.get(gid, []) for gid in groups}
    fewest = [(len(its), gid) for gid, its in owned.items()]
    heapify(fewest)

    def give(shard: int) -> int:
        count, gid = fewest[0]
        heapreplace(fewest, (count + 1, gid))
        owners[shard] = gid
        return gid

    for shard, gid in enumerate(shards):
        if gid not in groups:
            heappush(owned[give(shard)], shard)
    # No group both gives and takes from here on. So each heap needs to be right only for its own side.
    most = [(-len(its), gid) for gid, its in owned.items()]
    heapify(most)
    while -most[0][0] >= fewest[0][0] + 2:
        count, gid = most[0]
        heapreplace(most, (count + 1, gid))
        give(heappop(owned[gid]))
    return ShardConfig(num, tuple(owners), groups)
