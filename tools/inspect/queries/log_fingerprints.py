"""A fast check of a log's records against their checksums, and fingerprints for comparing two logs, both without
decoding the records."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import asdict
from itertools import groupby
from operator import itemgetter
from pathlib import Path
from zlib import crc32

from shardkv.raftlog.codec import read_head
from shardkv.raftlog.storage import CorruptLog, index_key
from shardkv.store.engine import Engine
from shardkv.tools.inspect.disk.entry_source import EntrySource
from shardkv.tools.inspect.disk.peer_directory import open_log
from shardkv.tools.inspect.disk.read_facts import log_shape
from shardkv.tools.inspect.disk.readable_entries import index_range
from shardkv.tools.inspect.messages.entry_digests import DIGEST_BYTES
from shardkv.tools.inspect.queries.event_trace import trace_header
from shardkv.tools.inspect.text.formatting import Row

_RECORDS_PER_TRANSACTION = 2048
"""The number of records read in one transaction. It is large because each yielded object costs a check of the peer's
files."""


def fingerprint_logs(*directories: Path) -> Iterator[Row]:
    """For each of `directories` in turn, yield a `trace_header`, then {first, last, term, digests} for each run of
    consecutive entries, and finally `EntrySource.available_range`.

    The digests are CRCs of the raw records, so they can be compared only with others from this function. Raises
    `StoreError` at a damaged or missing record.
    """
    for directory in directories:
        with open_log(directory) as peer:
            yield trace_header(peer) | {"shape": asdict(log_shape(peer))}
            with peer.log.read() as txn:
                low, high = index_range(txn)
            for first in range(low, high + 1, _RECORDS_PER_TRANSACTION):
                yield from _digests_by_term(peer.log, first, min(first + _RECORDS_PER_TRANSACTION, high + 1))
            yield EntrySource(peer, to_read=False).available_range()


def _digests_by_term(log: Engine, first: int, stop: int) -> Iterator[Row]:
    with log.read() as txn:
        records = txn.scan("entries", index_key(first), index_key(stop))
        # A record is an array whose first item is the term.
        found = [(read_head(record, 1)[1], crc32(record).to_bytes(DIGEST_BYTES)) for _, record in records]
    if len(found) != stop - first:
        raise CorruptLog(f"log/entries lacks some of the records {first}..{stop - 1}")
    for term, of_term in groupby(found, key=itemgetter(0)):
        digests = [digest for _, digest in of_term]
        yield {"first": first, "last": first + len(digests) - 1, "term": term, "digests": b"".join(digests).hex()}
        first += len(digests)
