"""Conclusions from the answers of several peers. Nothing here opens a peer's databases.

The *verdict* says whether anything is lost or wrong. It consists of *findings*, which its *checks* make:

    verdict         reads the places, and lists the checks in their order. Begin to read here
    findings        defines the verdict and its findings as values
    group           holds the disks of one group, and works out its voters
    advice          has the causes and pieces of advice that several checks share

A check decides what is wrong, and a module beside it has the words:

    peer_check      peer_text       one peer: its damage, why it ended, whether it is behind
    member_check    member_text     missing, copied, misplaced, replaced and foreign disks
    cross_check     cross_text      the peers of a group against each other
    old_check       old_text        disks that no longer count, and losses that were accepted
    shard_check     cluster_text    the groups against the configuration and each other
    what_is_next    cluster_text    shards without service, and what waits for the operator

An *incident* is what a reader should hear of first, whether or not the disks are fine:

    incident        defines and ranks incidents
    incidents       collects those that the verdict's reading shows
    journals        indexes the journals of a group by term and by run
    outages         finds the times in which a group could commit nothing
    joint_ends      finds orderly shutdowns, and peers that crashed together
    mass_incidents  finds unusual deletes and loads in the entries

The other modules serve other commands:

    doubts          knows the disks at hand, and why an answer from them may be wrong. All commands ask it
    moment          reads the keys of a cluster at a point in time, or those of a backup
    timeline        puts the events of all peers in one order, and lists the configurations
    event           defines an event of the timeline, and its filter
    journal_events  turns the lines of a journal into events
    reasons         words the journal lines that say why something happened
    crashes         dates a crash by all disks of its group
    lost            lists the committed writes that some disk holds and the cluster has lost
    continuity      finds the shards that `lost` need not replay
    lineage         compares the histories of one shard
    diff            compares the logs of a group, range by range
    key_history     puts together the history of one key
    write_list      lists all recent writes
    undo            decides for each key of some runs whether its old value can be restored
    prefix_sizes    adds up the stored bytes by prefix (`inspect scan --sizes`)
    backup_diff     compares the keys of two backups
    log_stats       sums up who and what fills a log
    write_rate      finds its busiest second and its longest pause

A *place* is a directory, or the address of a running peer, and a *disk* is what was read there. Its *owner* is the peer
that it says it belongs to, and its *incarnation* tells it from that peer's earlier and later disks. A peer's *journal* is
on its disk. Its *log of events* is a file outside, and so survives a rollback of the disk.

A *twin* is a second copy of a member's disk. An *old disk* no longer counts: it was replaced or set aside, its peer was
removed, or it is from before a *renewal*, in which `shardkv ctrl renew` makes new, empty controllers. An *old copy* is an
earlier state of a disk that still counts, and a *relapse* is a start on one. A group has *forked* if its disks hold two
histories that Raft rules out. `shardkv.ctrler` defines changes, repairs and retired groups.
"""
