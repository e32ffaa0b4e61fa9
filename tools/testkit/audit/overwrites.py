"""Notice that a test has overwritten the database of a running peer, for example with an old copy of the file.

Every checksum of such a copy is right, so its contents do not tell it from a database that the peer has written
wrongly. LMDB's two meta pages do: each commit rewrites one of them, and nothing else in the peer writes to either.

**The rule**: a database counts as overwritten only if a meta page has changed that no commit of the peer accounts for.
So a commit that is wrong or missing is never excused.
"""

from __future__ import annotations

import os
import threading
from collections.abc import Iterator
from contextlib import contextmanager

from shardkv.store.engine import WriteTxn
from shardkv.store.lmdb_engine import LmdbEngine

LMDB_META_PAGE_USED_BYTES = 152
"""The used part of a meta page. It ends with the number of the commit; see `shardkv.store.data_file`."""


class OutsideOverwriteDetector:
    """The detector for one database. Create it while no write transaction is open.

    It takes the place of the engine's `write`, because it must see every commit: two of them on top of an old copy
    leave no trace of it in the meta pages.
    """

    def __init__(self, engine: LmdbEngine) -> None:
        self._engine = engine
        self._lock = threading.Lock()  # the writer thread commits while the event loop asks
        self._expected = self._read_meta_pages()
        self._is_writing = False
        self._is_overwritten = False
        self._write = engine.write
        engine.write = self._watched_write  # type: ignore[method-assign]

    def is_overwritten(self) -> bool:
        """Return whether somebody else has replaced the file's contents at any time since the detector was made."""
        with self._lock:
            self._compare()
            return self._is_overwritten

    @contextmanager
    def _watched_write(self) -> Iterator[WriteTxn]:
        self._set_writing(True)
        try:
            with self._write() as txn:
                yield txn
        finally:
            self._set_writing(False)

    def _set_writing(self, is_writing: bool) -> None:
        with self._lock:
            self._expected = self._compare()
            self._is_writing = is_writing

    def _compare(self) -> list[bytes]:
        """Note whether the meta pages have changed more than the peer can have changed them, and return them."""
        if self._engine._is_closed:  # its descriptor may belong to another file by now
            return self._expected
        pages = self._read_meta_pages()
        changed = sum(page != expected for page, expected in zip(pages, self._expected, strict=True))
        if changed > (1 if self._is_writing else 0):
            self._is_overwritten = True
        return pages

    def _read_meta_pages(self) -> list[bytes]:
        return [
            os.pread(self._engine.files.data, LMDB_META_PAGE_USED_BYTES, at)
            for at in (0, self._engine._page_size_bytes)
        ]
