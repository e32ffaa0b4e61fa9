"""Readable descriptions of the controllers' stored records. `shardkv.ctrler.config_store` defines their formats."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress

from shardkv.config import ShardConfig
from shardkv.tools.inspect.text.formatting import escape_unprintable, format_noun_with_numbers


def shard_owner_lines(config: ShardConfig) -> Iterator[str]:
    """Yield a line for each group of `config` that lists its shards. The configuration's server addresses are left out,
    because they date from the group's join."""
    for gid in sorted(config.groups):
        shards = config.shards_of(gid)
        yield f"group {gid} has {format_noun_with_numbers('shard', shards) if shards else 'no shard'}"


def format_record(key: str, fields: object) -> str:
    """Describe a record from its decoded `fields`. Return "" unless it holds a configuration or a group's addresses."""
    with suppress(ValueError, TypeError):
        match key.partition("/")[0], fields:
            case "current" | "config", [_, str(config), *_]:
                return _format_configuration(config)
            case "next", [_, str(config), _, _, _, list(installs), cancelled, *_]:
                steps = f"; {format_noun_with_numbers('shard', installs)} may be installed" if installs else ""
                return f"the {'cancelled' if cancelled else 'latest'} change, to {_format_configuration(config)}{steps}"
            case "addresses", [_, dict(addresses), *_]:
                return escape_unprintable(", ".join(f"{name} at {address}" for name, address in addresses.items()))
    return ""


def _format_configuration(text: str) -> str:
    config = ShardConfig.from_json(text)
    return f"configuration {config.num}: {'; '.join(shard_owner_lines(config)) or 'no groups'}"
