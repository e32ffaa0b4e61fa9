"""What a group replicates: the state machines, and what they are made of. They use no network and no files, and only
`watches` reads a clock.

    kv_machine       the state machine without shards, and what both machines share. Begin to read here
    group_machine    the state machine of a shard group
    shards           the life of a shard in one group
    versioned        what the commands of clients do to rows
    reasons          why a transaction is impossible
    expiry           which expired rows to remove, and how often
    watches          what has changed, for clients that watch
    pages            rows in bulk, for moves, backups and restores
    live_pages       the pages of a shard that is copied while it is served
    notes            which keys have changed during such a copy
    move_refusals    the refusals of a move's steps on which the controllers act

A *row* is a key's stored version, value and expiry. A shard's *record* has its state in this group, and a summary of
its rows. An *incarnation* is one copy of a shard in a group, and its *scope* is the key prefix of its rows and
sessions. A *view* is a transaction in which the state is read. The *group's time* comes with each log entry; a *shard's
time* differs from it by the record's `ahead_ms`. `shardkv.ctrler` defines the terms of moves.

**The rule**: a group's state machine decides which shards the group owns, while it applies log entries. Nobody else
does. Each read checks the owner in the same state that it reads.
"""
