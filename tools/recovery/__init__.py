"""`shardkv recover`: the operator's part of a recovery. The controllers' part is in `shardkv.ctrler.recovery`.

copies      old copies of shards: in the directories of surviving peers, and in backups
recovery    chooses the last copy of each shard, and sends it to its new group
"""
