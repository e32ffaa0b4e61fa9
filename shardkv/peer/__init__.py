"""The process of a peer: everything that connects its sockets, its disk and its state machine.

A *replica* is a peer's open disk with the node that runs on it: a Raft node, or a *kvsrv*, which is a single server
without Raft. The *host* gives a replica its ports and its background tasks. A *call* is a request whose role and
arguments have been checked. A caller authenticates with a *token*, which gives it a *role* (`shardkv.raftlog.net`).

The disk has two databases. log/ holds the peer's *promises*: its term, its vote and its log. It also has the *journal*,
the peer's history of events. state/ holds the applied state, and can be rebuilt. The *past* is an undo log of state/,
which only `shardkv inspect` reads. In a *rescue*, a peer whose files were deleted while it ran copies them from its
open descriptors. A peer has seen a *fork* if its group has contradicted its own history, so that writes may be lost.

These modules start and run a peer:

    settings        defines what a peer must be told
    host            puts the parts together, and runs them. Begin to read here
    replica         defines what the host needs of a replica
    raft_replica    is the replica of a Raft peer, and restarts it after damage
    kvsrv_replica   is the replica of a kvsrv
    kvsrv           applies and commits operations without Raft
    hardware        supplies the databases, writers and clocks, which the simulator replaces
    suspends        has a clock that goes on while the machine sleeps
    ports           opens a port, and knows the built-in tokens
    open_files      fits the limits of connections into the limit of open files
    output          keeps standard output and standard error from blocking
    waiting         answers on the ports while there is no disk to serve from

These answer requests:

    calls           checks the role and the arguments, and confines an error to its call
    server          serves reads, writes and watches from the replicated state
    lock_queues     queues the clients that wait for a lock
    shard_views     shows a shard as of one moment, for a backup
    disk_views      runs `shardkv inspect` for callers that cannot read the peer's files
    admin           answers the calls about the peer itself
    change_authors  tells the journal who has asked for a change
    status          defines what a peer says about itself
    followers       finds out which followers are cut off or behind
    metrics         answers monitors over HTTP

These keep in touch with the rest of the cluster:

    members         asks for a group's members, and adds or removes one
    address_book    learns where the other members are, and whether this peer was removed
    address_report  exchanges addresses with the controllers
    level_follower  raises a group of an earlier release to the level of its controllers
    standing        decides which controllers to believe, and learns whether the group is retired
    tokens          keeps the list of tokens up to date
    shard_check     compares the number of shards with that of the controllers

These look after the disk:

    disk            opens, repairs and watches it
    small_files     stores the tokens, the addresses and the standing in the background
    atomic_file     writes a file completely or not at all
    first_format    recognizes what the first release has stored
    cut_entries     saves the entries that a repair cuts from the log
    open_databases  notices that its files were deleted, and copies them
    rescue          stops serving, and retries that copy until it succeeds
    rescue_marker   vouches that a rescued copy is unchanged
    put_back        decides which files are the disk, and moves a rescued copy into place
    leftovers       keeps what lay in that place, unless the copy was made from it
    past            writes the past
    past_format     defines and reads its files
    initial_copy    recognizes the flushes that the past leaves out
    exports         keeps an export from before each compaction
"""
