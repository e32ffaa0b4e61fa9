"""Numbered things, such as shards and groups, as words of a sentence."""

from collections.abc import Iterable

from shardkv.config import NO_OWNER_GID


def format_ranges(numbers: Iterable[int]) -> str:
    """List numbers in order, with consecutive ones joined: "0-3, 7"."""
    found: list[list[int]] = []
    for number in sorted(numbers):
        if found and found[-1][1] + 1 == number:
            found[-1][1] = number
        else:
            found.append([number, number])
    return ", ".join(str(a) if a == b else f"{a}-{b}" for a, b in found)


def format_noun_with_numbers(noun: str, numbers: Iterable[int]) -> str:
    """Name numbered things: "shard 1", "shards 1 and 3", "shards 0-3, 7 and 9", "no shard"."""
    found = sorted(numbers)
    if len(found) < 2:
        return f"{noun} {found[0]}" if found else f"no {noun}"
    parts = [str(number) for number in found] if len(found) == 2 else format_ranges(found).split(", ")
    return f"{noun}s {', '.join(parts[:-1])} and {parts[-1]}" if len(parts) > 1 else f"{noun}s {parts[0]}"


def format_group(gid: int) -> str:
    """Name the owner of a shard: "group 2", or "no group"."""
    return "no group" if gid == NO_OWNER_GID else f"group {gid}"
