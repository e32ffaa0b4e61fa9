"""Named tables in a database, with durable transactions. This package knows nothing about Raft.

It imports nothing from the packages above it. Only `lmdb_engine`, `turns` and `data_file` import `lmdb`, and only
`writer` imports `trio`.

**The rule of this package**: a write transaction is durable when its block ends normally. Otherwise it has no effect.
All commits are synced; there is no option to change that. If a commit fails, the peer must exit.
"""
