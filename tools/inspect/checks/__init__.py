"""The *checks*, which make the *findings* of a verdict from the answers of several peers.

`shardkv.tools.inspect.verdict` runs them. Nothing here opens a peer's databases.

    findings          defines the verdict and its findings as values
    incident          defines and ranks the incidents that a verdict lists
    replica_group     holds the disks of one group, and works out its voters
    disk_runs         finds the runs of the peers on the disks that were read
    advice            has the causes and pieces of advice that several checks share
    doubts            knows the disks at hand, and why an answer from them may be wrong. All commands ask it
    old_disks         finds the writes that only the disk of a replaced or removed peer has

Each check decides what is wrong, and a companion module words its findings:

    peer_check        peer_findings      one peer: its damage, why it ended, whether it is behind
    member_check      member_findings    missing, copied, misplaced, replaced and foreign disks
    replica_check     replica_findings   the peers of a group against each other
    shard_check       cluster_findings   the groups against the configuration and each other

A *place* is a directory, or the address of a running peer, and a *disk* is what was read there. A disk's *owner* is the
peer that is recorded on it, and its *incarnation* distinguishes it from that peer's earlier and later disks. A peer's
*journal* is on its disk. Its *log of events* is a file outside, and so survives a rollback of the disk.

A *twin* is a second copy of a member's disk. An *old disk* no longer counts: it was replaced or set aside, its peer was
removed, or it is from before a *renewal*, in which `shardkv ctrl renew` makes new, empty controllers. An *old copy* is
an earlier state of a disk that still counts, and a *relapse* is a start on one. A group has *forked* if its disks hold
two histories that Raft rules out. `shardkv.ctrler` defines changes, repairs and retired groups.
"""
