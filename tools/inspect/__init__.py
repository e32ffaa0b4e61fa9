"""`shardkv inspect`: read what is on a peer's disk, whether the peer is stopped, running or damaged.

A damaged file may kill the process that reads it. So one process prints (`shardkv.tools.cli.inspect`), and another one
reads:

    verbs, read/, write/    the process that reads: its table of questions, and their answers
    ask/, judge/, show/     the one that prints: it asks, puts the answers of several peers together, and shows them
    api                     the same for `shardkv.disks`

The other modules of this folder are for both. These define what passes between the processes:

    answers      writes the lines of an answer, builds values from them, and defines the events in a log
    summary      says who a peer is, and where its log and its state stand
    facts        holds what `verify` and `survey` have found on a disk
    moments      holds the answers to questions about a point in time
    configs      converts between the three forms of a configuration
    starts       extracts a peer's starts from its journal
    digests      stores and compares the digests of entries
    row_file     passes sorted rows through a temporary file
    progress     reports how far a replay has come
    phrases      has the words in answers that must never change

These have shared rules:

    commitment   decides whether an entry is committed
    rules        decides when logs contradict each other, and when a group is older than a change
    stopped      reads a stopped peer without locks, and notices if it starts
    shortage     tells a reader's own trouble from damage

These read and write text for people:

    times        parses the times that users give
    words        formats times, numbers, positions and bytes
    records      puts the controllers' records into words

A *position* is an entry's (term, index). A log's *base* is the position up to which it is compacted. A *kvsrv* is a store
without a log: a single configuration server, or a *folder* of `shardkv.open`, which belongs to no cluster.
"""
