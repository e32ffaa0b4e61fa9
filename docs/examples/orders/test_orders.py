"""Does a commit of SQLite survive a power cut? This test fails, because by default it does not. It needs strace.

SQLite commits by deleting its journal, and does not sync the directory afterwards. The failure shows this as
`LOST  remove shop.db-journal`: the next start finds the journal, and rolls the order back. `PRAGMA synchronous=EXTRA`
adds the missing sync.
"""

import sqlite3

from shardkv.testing import check_crashes


def run(sql):
    with sqlite3.connect("shop.db") as db:  # commits at the end of the block
        return db.execute(sql).fetchall()


def check(returned):  # had the INSERT returned before the power cut?
    if returned:
        assert run("SELECT * FROM orders") == [("tea",)]


def test_a_commit_survives(tmp_path):
    check_crashes(
        lambda: run("INSERT INTO orders VALUES ('tea')"),
        setup=lambda: run("CREATE TABLE orders (item)"),
        check=check,
        folder=tmp_path,
    )
