"""The modules that find the peers' disks, have another process read them, and keep its answers as values.

A *place* is the directory of a peer, or the address (HOST:PORT) of a running one. A *limit* is a sentence that tells the
user what an answer does not know. A peer's *trace* is what its journal and its entries say about the past, and the *shape*
of its log is what decides commits: terms, indexes and voters. A *run* of entries is consecutive entries of one term. A *run*
of writes is one client's writes of one kind, without a long pause. `shardkv.tools.inspect.read` defines the recent past,
the window and a replay.

Finding and asking the places:

    scope          turns the paths of a command line into places, and knows which peers ought to be there
    reader         starts the process that answers a question, and survives its death. Begin to read here
    remote         takes the place of that process for a running peer
    old_peers      adapts questions and answers to running peers of older releases
    reading_order  decides which replica of a group is read first

What single peers say:

    gather         verifies or surveys each place
    traces         reads traces, for the timeline and for comparisons
    last_words     reads a peer's log of events: how far it had come, and why it ended
    peer_history   asks for the history of a key
    outlines       summarizes a disk without a replay (`inspect lost`)
    ledger         keeps the replayed states of shards in a temporary database (`inspect lost`)

What several peers say together:

    peers          remembers what the peers of one command have answered
    beside         adds to one peer what the directories beside it know
    skims          shows without decoding that logs are intact and equal
    group_history  finds who has which entries of a group, which are committed, and where they fork
    cluster_log    merges the logs of a cluster (`inspect log`)
    runs           lists all recent writes as runs (`inspect history DIR`)
    run_names      names a run, and builds the command that undoes it
    key_writes     sorts the recent writes by key in a temporary database (`inspect undo`)
    activity       counts the write requests of each group over time
    mass_writes    finds the mass deletes and loads among the runs

A point in time (`--at`, see `judge.moment`):

    group_moment   reads one group from the first disk that can answer
    owners         decides which group's copy of a shard counts
"""
