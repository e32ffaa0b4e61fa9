"""The compatibility layer that keeps programs written for the first release, b7a370e, working.
`docs/reference/older-versions.md` has the exceptions.

Nothing here warns, and no help or tutorial shows it. New code uses none of it.

    names      old names of members, arguments, faults, failpoints and JSON keys
    versions   the old rule for versions, for `shardkv check`
    machine    state machines with `apply(txn, command, at)` and `stamp`
    imports    the top-level names `tools`, `store`, `raftlog` and `ctrler`; `shardkv.legacy` turns them on
    sim, chaos what the old modules had, and today's modules do not

Old options and commands are in `shardkv.tools.cli.legacy`.

The client may not import `tools`, so it has four old forms itself: `shardkv.Clerk`, its `page`,
`connect(addresses=...)`, and `ShardConfig.keeping` without `stay`.
"""
