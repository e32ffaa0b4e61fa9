"""`shardkv bench`: measure shardkv's speed and cost on this machine, next to the limits of the machine itself.

A report always describes the machine and the current speed of its disk (`report`). Most figures are medians of several
rounds. `kv` and `controllers` interleave their rounds, because a disk's speed varies by the hour. Heavy load comes from
separate processes (`generator`), whose CPU time is reported like a peer's. That shows whether a load generator is the
bottleneck.

    kv           gets and puts, alone or side by side with etcd
    controllers  the configuration on one kvsrv, or on a kvraft of 1, 3, 5 or 7 peers, with peers down
    recovery     restart, catching up, moving a shard, failover
    scale        many groups, many keys, long logs
`docs/reference/performance.md` has the method and the results.
"""
