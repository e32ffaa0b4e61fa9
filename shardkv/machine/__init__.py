"""What a group replicates: the state machines, and what they are made of. No network, no files, no clock.

    reasons          why a transaction is impossible
    shards           the life of a shard in one group
    watches          what has changed, for clients that watch
    versioned        what the commands of clients do to rows
    pages            rows in bulk, for moves, backups and restores
    kv_machine       the state machine without shards, and what both machines share
    group_machine    the state machine of a shard group

**The rule**: a group's state machine decides which shards the group owns, while it applies log entries. Nobody else
does. Each read checks the owner in the same state that it reads.
"""
