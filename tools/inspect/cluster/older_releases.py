"""Questions and answers of older releases. A running peer answers with the code of its own release."""

from __future__ import annotations

from shardkv.tools.inspect.text.formatting import Row, escape_unprintable

NEWER_OPTIONS = {
    "log": ("outcomes", "shards", "prefix", "by", "authors", "names", "kept"),
}
"""Options on which old peers fail. They are sent only if they are used."""


def adapt_options(verb: str, options: Row) -> Row:
    """Return the options to send."""
    return {name: value for name, value in options.items() if value or name not in NEWER_OPTIONS.get(verb, ())}


def upgrade_answer(verb: str, row: Row) -> Row:
    """Bring one object of an answer into today's form."""
    if verb == "history" and "present" in row:
        return {"limits": ["a peer from before version 0.5.0 does not say what it lacks"], "damaged": False, **row}
    for operation in row.get("operations", [row]):
        if "command" in operation and "text" not in operation:
            fields = (f"{name}={operation[name]}" for name in ("key", "value", "version", "num") if operation.get(name))
            operation["text"] = escape_unprintable(" ".join([str(operation["command"]), *fields]))
    return {**row, "recovers": row.get("recovers")} if verb == "info" else row
