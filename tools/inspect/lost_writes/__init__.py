"""The search for committed writes that the cluster has lost (`inspect lost`).

    search        lists the committed writes that some disk holds and the cluster has lost
    disk_outline  summarizes a disk without a replay
    precheck      finds the shards that the search need not replay
    database      keeps the replayed states of shards in a temporary database
    lineage       compares the histories of one shard

A *stretch* (`HistorySegment`) is a time in which a group held a shard, and each of its states is known. A *point*
(`ShardCheckpoint`) is one of those states, a *cell* (`KeyState`) is one key in it, and a *hint* (`PossibleWrite`) is an
operation that could not be replayed. The *line* (`Mainline`) is the history that the cluster serves.
"""
