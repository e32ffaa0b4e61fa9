"""Count exactly, although calls end in `Maybe`: `python count_exactly.py 127.0.0.1:7000 worker7`.

Each worker has a key of its own, whose version says how often it has counted. All attempts of one count check the same
version, so only one of them takes effect, even if an earlier one arrives late.
"""

import sys

import shardkv
from shardkv import txn


def count(kv: shardkv.SyncClient, worker: str, deadline_s: float = 0.001) -> None:
    mine = f"{{visits}}by/{worker}"  # in the same shard as the total
    found = kv.get(mine, default=None)
    same = txn.check(mine, version=found.version if found else 0)
    while True:
        try:
            kv.txn(txn.add("{visits}total"), txn.put(mine, b""), when=[same], deadline_s=deadline_s)
            return  # if the check has failed, an earlier attempt has counted
        except shardkv.Maybe, shardkv.Unavailable:
            deadline_s = min(2 * deadline_s, 10)


if __name__ == "__main__":
    with shardkv.connect_sync(sys.argv[1]) as kv:
        for _ in range(10):
            count(kv, sys.argv[2])
        print(int(kv.get("{visits}total").value))
