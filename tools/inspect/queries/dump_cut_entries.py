"""The query behind `inspect log FILE`: it lists the entries that a repair cut from a log and saved in a file
`cut-entries.N` (see `shardkv.peer.cut_entries`)."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import fields
from functools import partial
from pathlib import Path
from typing import Any

from shardkv.peer.cut_entries import read_cut_entries
from shardkv.places import peer_name
from shardkv.raftlog.types import Entry
from shardkv.store.engine import DamagedFile
from shardkv.tools.common.words import pluralize
from shardkv.tools.inspect.disk.entry_json import ENTRY_KIND_NAMES, DisplayStyle
from shardkv.tools.inspect.disk.peer_directory import is_custom_group
from shardkv.tools.inspect.disk.token_names import author_display_name
from shardkv.tools.inspect.queries.dump_log import BlockFormatter, EntryFilter
from shardkv.tools.inspect.text.formatting import Row


def dump_cut_entries(file: Path, form: str, **options: Any) -> Iterator[Row]:
    """Yield {kind, text} for each wanted entry. `form` and `options` are as for `dump_log.dump_log`, without outcomes.

    Raises `StoreError`, after the readable entries, if the file is damaged.
    """
    saved = read_cut_entries(file)
    wanted = EntryFilter(**{one.name: options.pop(one.name) for one in fields(EntryFilter) if one.name in options})
    # As in a peer's log, authors are shown only if one is asked for. The names of tokens are beside this file.
    author = None if wanted.by is None else partial(author_display_name, directory=file.parent)
    machine = options.pop("machine", None) or ("" if is_custom_group(file.absolute().parent, saved.gid) else None)
    controller = saved.gid == 0 and machine is None
    style = DisplayStyle(**options, machine=machine, controller=controller, author=author, brief=form == "table")
    wanted.require_shard_count(style)

    writer = BlockFormatter(peer_name(saved.gid, saved.peer), wanted, style, form, is_cut=True)
    for entry in _filter_entries(saved.entries, wanted, style):
        yield {"kind": ENTRY_KIND_NAMES[entry.kind], "text": writer.text(entry, None)}

    if saved.unreadable:
        raise DamagedFile(f"it is damaged: {pluralize(saved.unreadable, 'entry', 'entries')} cannot be read")


def _filter_entries(entries: Iterable[Entry], wanted: EntryFilter, style: DisplayStyle) -> list[Entry]:
    """Return the entries that match `wanted`. Its `tail` is applied first, and then its `limit`."""
    chosen = [entry for entry in entries if _is_in_range(entry, wanted) and wanted.matches(entry, style)]
    if wanted.tail is not None:
        # `chosen[-tail:]` would keep all entries for a tail of 0.
        chosen = chosen[max(len(chosen) - wanted.tail, 0) :]
    return chosen[: wanted.limit]


def _is_in_range(entry: Entry, wanted: EntryFilter) -> bool:
    return wanted.first <= entry.index and (wanted.last is None or entry.index <= wanted.last)
