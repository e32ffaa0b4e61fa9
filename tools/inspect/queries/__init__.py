"""The queries that read one peer's disk and return JSON-ready objects. `verbs.VERBS` lists them.

The rule and the terms of `shardkv.tools.inspect.disk` hold here too. That package implements a few of the queries
itself.

    peer_info         says who a peer is, and what it would recover (`inspect info`)
    dump_log          chooses entries, and shows them (`inspect log`)
    dump_cut_entries  shows the entries that a repair has cut from the log (`inspect log FILE`)
    follow_log        shows new entries as the log grows (`inspect follow`)
    key_operations    finds the operations on one key (`inspect history DIR KEY`)
    write_counts      counts the keys that each operation changed (`inspect history DIR`)
    request_counts    counts the write requests over time, without a replay (`inspect --html`)
    state_at_index    computes the state at an index, and compares it with the stored state (`inspect replay`)
    state_at_time     reads a group's rows as of a time (`--at`)
    event_trace       collects the events in the log and the journal, for the timeline and `inspect diff`
    range_checksums   computes checksums of entries, to compare two recent pasts without decoding them
    log_fingerprints  checks and fingerprints the records of a log, to compare two logs without decoding them
    move_summary      summarizes a group's entries and moves without a replay, to rule out lost writes cheaply
    shard_history     lists the states of each shard and the writes between them (`inspect lost`)

These modules help them:

    full_replay       replays all that the log, the window and the kept exports reach, with each operation's outcome
    operation_sizes   finds the size, the author and the written keys of an operation (`inspect log --stats`)
    key_changes       finds each key's value before and after an operation, for the log browser
"""
