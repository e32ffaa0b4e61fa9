"""Adapts queries and answers for running peers of older releases, which answer with their own release's code."""

from __future__ import annotations

from shardkv.tools.inspect.text.formatting import Row, escape_unprintable

OPTIONS_UNKNOWN_TO_OLD_PEERS = {
    "log": ("outcomes", "shards", "prefix", "by", "authors", "names", "kept"),
}
"""By query, the options that make peers of older releases fail. They are sent only if they are set."""


def adapt_options(verb: str, options: Row) -> Row:
    """Return `options` without the unset ones that a peer of an older release would reject for `verb`."""
    return {
        name: value
        for name, value in options.items()
        if value or name not in OPTIONS_UNKNOWN_TO_OLD_PEERS.get(verb, ())
    }


def convert_old_answer(verb: str, row: Row) -> Row:
    """Convert one `row` of an older peer's answer to `verb` into the current format."""
    if verb == "history" and "present" in row:
        return {"limits": ["a peer from before version 0.5.0 does not say what it lacks"], "damaged": False, **row}
    for operation in row.get("operations", [row]):
        if "command" in operation and "text" not in operation:
            fields = (f"{name}={operation[name]}" for name in ("key", "value", "version", "num") if operation.get(name))
            operation["text"] = escape_unprintable(" ".join([str(operation["command"]), *fields]))
    return {**row, "recovers": row.get("recovers")} if verb == "info" else row
