"""The keys of a cluster as of a time (`--at`), or in a backup.

cluster_state  reads the keys of a cluster at a point in time, or those of a backup
group_state    reads one group from the first disk that can answer
row_files      holds the rows that were read, in a temporary file for each group
shard_owners   decides which group's copy of a shard counts
backup_diff    compares the keys of two backups
prefix_sizes   adds up the stored bytes by prefix (`inspect scan --sizes`)
"""
