"""Raft: a core without I/O, its log on disk, its network, and the replicated state machine.

Raft lets the *peers* of a *group* agree on a log of commands, which each peer applies to its own copy of a state
machine. Each peer has two databases: log/ holds the log, the term and the vote, and state/ holds the state machine's
tables. Begin with `types` and `core`, which has the rules. `node` connects the core to clock, disk and network, and
`rsm` applies committed entries.

**The rule of this package**: the core and its parts (`types`, `messages`, `config`, `log`, `state`, `election`,
`follower`, `leadership`, `codec`, `invariants`) have no clock and do no I/O. This package imports only `store` from the
rest of shardkv.

Terms, beyond those of the Raft paper:

* A *learner* is a member that receives the log, but does not vote. An *incarnation* is the number of a member's disk,
  and rises when the disk is replaced. A peer *went back in time* if it runs on an old copy of its disk.
* A *level*, or feature level, is a version of the rules by which peers apply the log.
* A *position* is an entry's term and index. The log's *base* is the position of its last compacted entry.
* The *hard state* is a peer's term and vote, with its mode and a few positions. A *save* writes it to log/, together
  with new entries. A *promise* is a message that must wait for a save.
* A peer's *state* is its state machine's data. The effects of applied entries stay in memory until a *flush* writes
  them to state/. That has two sets of tables, or *slots*: the *live* one holds the state, and the other can receive a
  snapshot.
* A peer is *short of space* if its disk is nearly full, or a database is near its size limit.
* The *journal* is a peer's history of starts, stops, votes and changes of role. It is in log/, for `shardkv inspect`.
* A *turn* is one pass of a node's loop.
* A group is *idle* if it has had no work for a while. Its leader then sends heartbeats only rarely.
* A *lease* is the short time after a confirmed heartbeat in which no other leader can be elected. A leader that uses it
  answers reads without asking a majority.
* The *group's time* is the clock that the leader keeps for all peers and writes into entries, in ms since 1970. `now`
  is a peer's own monotonic clock, in seconds.
* An *alarm* is a command that the state machine wants applied at a certain time, for example to delete expired keys.

The core:

    types           positions, entries, memberships, and what a peer stores
    messages        the messages between peers
    config          the timeouts and limits of a group
    log             the log in memory
    state           the state of one core, and the effects that it asks for
    core            passes each input to the rules of the peer's role, and decides when a message may leave
    election        who may ask for votes, and who gets them
    follower        what a follower does with its leader's messages
    leadership      how a leader replicates, commits, answers reads and hands over
    failover        replaces a leader whose process has died, without a timeout
    rollback        handles a peer that was restored from an old copy of its disk
    pauses          what a peer believes about the group's time after a pause or another absence
    window          how many bytes may be in flight to one peer
    invariants      what must always be true, as checks for tests and simulations

A running peer:

    node            the loop that gives the core its input and carries out its effects
    node_time       keeps and stores the group's time for a node, and proposes the state machine's timed commands
    group_clock     the rules of the group's time, which never runs backwards
    timed_event     wakes the node's task
    submissions     the operations that wait to be proposed, and their division into entries
    reads           answers reads
    node_snapshots  connects the sending and receiving of snapshots to the node
    snapshot        sends and receives a snapshot
    integrity       finds damage, by comparing states with other peers and by reading all records
    limits          the sizes and times that a node keeps to
    net             the transports between peers, and the clients' calls

The state machine:

    machine         the contract between the log and a state machine
    hooks           three optional additions to that contract, for our own machines
    observer        the hooks through which a test follows a node's promises and writes
    backlog         queues the committed entries, and applies as many as a turn has time for
    rsm             applies committed entries, and writes their effects to state/
    maintenance     decides when to flush, and compacts the log
    sessions        makes a repeated operation take effect only once
    authors         says who has sent an operation

The disk:

    storage         reads and writes each record of log/ and state/
    codec           encodes values and messages as CBOR
    recovery        reads, checks and repairs the disk when a peer starts
    start_facts     records in the peer's journal what a start has found
    node_journal    collects the journal's lines until the log is next written
    journal_lines   the texts of the journal's lines

Members and upgrades:

    membership      when a peer with an empty disk may vote
    member_rules    the rules for adding and removing a member
    member_changes  carries out such a change at a running leader
    incarnations    which disk of a member may speak for it
    refusals        the texts of refused changes, which other code recognizes
    levels          how a group changes the rules by which it applies entries
    features        the level from which each feature exists
"""
