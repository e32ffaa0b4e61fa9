"""`shardkv bench`: what the system costs and how fast it is, on this machine, beside what this machine can do at all.

A report always says what the machine is and what its disk does at the moment (`report`). Its figures are medians of
rounds that were played in turn, for a disk's speed varies by the hour. Loads come from processes of their own
(`generator`), whose CPU time is reported like a peer's. So it shows if a load generator is the bottleneck.

    kv           gets and puts, alone or side by side with etcd
    controllers  the configuration on one kvsrv, or on a kvraft of 1, 3, 5 or 7 peers, with peers down
    recovery     restart, catching up, moving a shard, fail-over
    scale        many groups, many keys, long logs

`docs/reference/performance.md` has the method and the results.
"""
