"""`shardkv recover`: the operator's part of a recovery. `shardkv.ctrler.recovery` is that of the controllers.

copies      old copies of shards: in the directories of surviving peers, and in backups
recovery    chooses the last copy of each shard, and sends it to its new group
"""
