"""`folder`: a store of `shardkv.open` that is created, used, and opened again several times.

The program that is recorded: `python -m tests.powercut.folder DIRECTORY_ARGUMENT MARKS SEED
[PLANTED]`. It makes the same commits as `store_load`, each one as a transaction. The marks are the same, too, so
`StoreWitness` says what is owed. Most are made in the caller's thread. Every third is a request to the writer thread,
as all writes of `shardkv.open` are.
"""

from __future__ import annotations

import os
import sys
from pathlib import Path
from typing import Any

from tests.powercut.store_load import LIVES, Rows, contents

WHERE = Path("new") / "notes"


def _key(name: tuple[str, bytes]) -> bytes:
    return name[0].encode() + b"/" + name[1]


def _rows(kv: Any) -> Rows:
    found = ((*row.key.split(b"/", 1), row.value) for row in kv.scan())
    return {(table.decode(), key): value for table, key, value in found}


def check(root: Path, owed: dict[str, Any], seed: int) -> list[str]:
    """Open the folder after a power cut; what is wrong with it."""
    import shardkv
    from tests.powercut.store import compare, expected

    try:
        with shardkv.open_sync(root / WHERE) as kv:
            found = _rows(kv)
            wrong = [] if not (found or owed["created"]) else compare(found, expected(seed), owed)
            kv.put("after/the crash", b"")
        with shardkv.open_sync(root / WHERE) as kv:
            if _rows(kv) != found | {("after", b"the crash"): b""}:
                wrong.append("a put after the recovery is not what the next open finds")
        return wrong
    except shardkv.KvError as error:
        return [f"recovery failed: {error}"]


def commit(kv: Any, handle: int, number: int, before: Rows, rows: Rows) -> None:
    """Change the store from `before` to `rows`, and write the marks to `handle`."""
    from shardkv import txn

    puts = [txn.put(_key(name), value) for name, value in rows.items() if before.get(name) != value]
    os.write(handle, b"begun %d\n" % number)
    kv.txn(*puts, *(txn.delete(_key(name)) for name in sorted(before.keys() - rows.keys())))
    os.write(handle, b"acknowledged %d\n" % number if number else b"created\n")


def main(root: Path, marks: Path, seed: int) -> None:
    """Create the store, and use it in several lives."""
    import shardkv

    handle = os.open(marks, os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC, 0o644)
    commits = list(enumerate(contents(seed)))
    share = -(-len(commits) // LIVES)
    before: Rows = {}
    for start in range(0, len(commits), share):
        with shardkv.open_sync(root / WHERE) as kv:
            direct = kv.opened()._runtime.direct
            for number, rows in commits[start : start + share]:
                kv.opened()._runtime.direct = None if number % 3 == 2 else direct
                commit(kv, handle, number, before, rows)
                before = rows


if __name__ == "__main__":
    if sys.argv[4:]:
        from tests.mutants.planting import plant
        from tests.powercut.planted import PLANTED

        plant(PLANTED[sys.argv[4]])
    main(Path(sys.argv[1]), Path(sys.argv[2]), int(sys.argv[3]))
