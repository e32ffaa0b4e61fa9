"""The controllers: they keep the configuration, and move shards between groups (MIT 6.5840 lab 5, "shardctrler").

The controllers are the peers of group 0. Their state machine is an ordinary key/value store, which contains the
configuration. The one that leads the group runs the `Controller`.

**The rule**: a change of the configuration begins with a conditional put of the record `next`. This put decides which
of several changes happens. From then on any controller can finish the change. Leadership only decides who does the
work, so nothing breaks if two controllers work at the same time.

The usual change (a join, a leave or a move), in the order of its calls:

    api             the requests, and `ControllerClient`
    request_types   a named tuple for each request
    service         answers the requests, and runs the process of a controller
    change_queue    the changes that wait for their turn, without I/O
    controller      the five steps: post, move, record, put in force, clean up. Begin to read here
    attempt         moves all shards of a change: a usual, a first or a cancelled one, or a repair
    moves           one shard: it is copied, created empty, or taken back
    copier          does the actions of a copy
    copy_progress   the rules of a shard's copy, without I/O, with the table of its transitions
    move_calls      each call to a group, with its retries and its reply
    cleanup         deletes the shards at their old groups

What these use:

    config_store    the format of each record, and the stores
    records         reads, conditional writes, and the outcomes of requests
    running_change  the record `next` while its shards move
    move_types      a move, its reported step, and the errors that end an attempt
    shard_sizes     how large each shard is
    freeze_limit    how many bytes are frozen at a time
    groups          the clients of groups
    directory       the addresses of groups
    identities      which group bears a number
    refusals        the words of refusals on which callers act
    fan_out         the same work for several groups or shards

Other work:

    first_change    no first configuration for a cluster that has had one
    start_config    the configuration that a start recovers, for the journal
    upgrade         raises the cluster's level
    tokens          the tokens of programs
    rebuild         new controllers get their configuration from the groups
    recovery        the shards of lost groups come back in other groups
    repairs         what the controllers remember of those two

A *repair* is a change that does not follow from the configuration before it: a rebuild or a recovery. A *retired* group is
given up for ever: the controllers never call it again, and its number is not used again. A group is *left out* if the last
rebuild went on without it. It may still come back for another rebuild, until a recovery retires it. Both are *lost*.

This package stands on `shardkv`, whose clients it uses, and on the packages below.
"""
