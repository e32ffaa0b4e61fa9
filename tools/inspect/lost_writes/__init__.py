"""The search for committed writes that the cluster has lost (`inspect lost`).

    search        lists the committed writes that some disk holds and the cluster has lost
    disk_outline  summarizes a disk without a replay
    precheck      finds the shards that the search need not replay
    database      keeps the replayed states of shards in a temporary database
    lineage       compares the histories of one shard

A *segment* (`HistorySegment`) is a period in which a group held a shard, and for which one disk shows every state of
the shard. A *checkpoint* (`ShardCheckpoint`) is one of those states, and a `KeyState` is one key in it. A *hint*
(`PossibleWrite`) is an operation that could not be replayed. The *mainline* (`Mainline`) is the history that the
cluster serves.
"""
