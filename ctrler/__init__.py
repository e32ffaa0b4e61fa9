"""The controllers, which keep the configuration and move shards between groups (MIT 6.5840 lab 5, "shardctrler").

The *configuration* says which group owns each shard. A *change*, such as a join, a leave or a move, leads to the next
configuration, and has the same number, `num`. The controllers are the peers of group 0. Their state machine is an
ordinary key/value store, whose entries are called *records* here. The peer that leads the group runs the `Controller`.

**The rule**: a change begins with a conditional put of the record `next`, which is called *posting* the change. If
several changes compete, this put decides which of them happens. From then on any controller can finish the change.
Leadership only decides who does the work, so nothing breaks if two controllers work at the same time.

A usual change passes through these modules, in this order:

    api             has `ControllerClient`, which sends the requests
    methods         defines the requests on the network, and checks their arguments
    request_types   has a named tuple for each request
    service         answers the requests
    change_queue    holds the changes that wait for their turn, without I/O
    leader_loop     carries out the waiting changes one after another, and starts the cleanup
    controller      does the five steps: post, move, record, put in force, clean up. Begin to read here
    attempt         moves all shards of a change: a usual, a first or a cancelled one, or a repair
    moves           handles one shard, which is copied, created empty, or returned to its old group
    copier          does the actions of a shard's copy
    copy_progress   has the rules of a shard's copy, without I/O, and the table of its transitions
    move_calls      makes each call to a group, retries it, and decodes the reply
    cleanup         deletes the moved shards at their old groups

They use these modules:

    config_store    defines the format of each record, and the stores that can keep the records
    record_table    says how each record is decoded, and whether a backup, a rebuild or a recovery carries it
    record_words    describes each record for `shardkv inspect`
    records         reads the records, writes them conditionally, and stores the outcomes of requests
    routing         reads the configuration and the groups' addresses from a view of the store
    authors         decides whether the log names a request's caller or the leader as the author of a record
    running_change  reads and updates the record `next` while the shards move
    move_types      defines a move, the step that the status shows, and the errors that end an attempt
    shard_sizes     finds out how large each shard is
    freeze_limit    limits how many bytes of shards are frozen at a time
    groups          defines the clients through which the controllers call groups
    directory       stores the addresses and identities of groups
    identities      tells apart two groups that have the same number
    refusals        writes and recognizes the refusals on which callers act
    fan_out         does the same work for several groups or shards concurrently

The remaining modules do other work:

    connecting      has `shardkv.connect_controllers`, which gives a program a `ControllerClient`
    process         creates the directory of a controller peer, and runs the peer
    first_change    refuses a first configuration if the cluster has had one before
    start_config    works out which configuration a starting peer has recovered, for its journal
    upgrade         raises the cluster's feature level
    tokens          stores the access tokens of programs
    rebuild         reconstructs the configuration from the groups, after the controllers' data is lost
    rebuild_peers   decides which peers a rebuild asks for each group
    recovery        brings the shards of lost groups back in other groups
    repairs         defines what the controllers remember of rebuilds and recoveries

Terms of a change:

* A *request id* (`request`) is random, and chosen by the client. A repeat with the same id gets the first one's
  outcome.
* A shard moves from its *source* group to its *target* group, in *pages*, one per call. The target's *position* says
  where the copy continues, and a *probe* asks for it.
* The source *freezes* the shard: it stops serving it, so clients wait. It replies with a *summary* of the contents. The
  target *installs* the shard: it checks its copy against the summary, and serves it.
* A *live copy* begins while the source still serves the shard. *Patches* send the keys again that change meanwhile. If
  it cannot catch up, it *falls back*: the shard is frozen for the rest. The *freeze limit* bounds the frozen bytes per
  group.
* After a cancel, the source *keeps* the shard: it serves it again.
* The *cleanup* follows a change. Each of its *tasks* tells a group to delete a leftover copy, or to keep a shard.

Terms of groups and disasters:

* The feature *level* is the version of the rules by which peers apply their logs.
* A group's *identity* is a random number that tells it from another group with the same group number, `gid`.
* In a *rebuild*, new controllers reconstruct a lost configuration from the shards that the groups hold. It raises the
  *epoch*, the controllers' generation number. Groups refuse controllers of a lower epoch than they have seen.
* A *recovery* gives the shards of lost groups to other groups. The operator's command `shardkv recover` sends the keys.
* A *repair* is a change that does not follow from the configuration before it: a rebuild, a recovery or a restore.
* A *retired* group is given up forever: the controllers never call it again, and its number is not used again. A group
  is *left out* if the last rebuild went on without it and found a shard missing. It may still come back for another
  rebuild, until a recovery retires it. Retired and left out groups are both called *lost*.

This package imports `shardkv`, whose clients it uses, and the packages below that.
"""
