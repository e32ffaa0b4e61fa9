"""The modules that open one peer's files and answer a question about them.

**The rule**: this code runs only in the process that `shardkv.tools.inspect.verbs` starts for a question, because a damaged
LMDB file can kill the process that maps it. The code changes no file of the peer, and its answers are objects for JSON.
`shardkv.tools.inspect.ask` starts that process, and `shardkv.tools.inspect.judge` puts the answers of several peers together.

A peer has a *log* of entries, a *stored state* that is the result of the entries up to some index, and a *recent past*, which
is an undo log of that state. The *window* is the range of entries for which the state before and after can be computed. To
*replay* is to apply entries to a copy of a state, in order to see what they did.

These modules give access to the files. Each builds on those above it:

    directory        opens a peer's directory, and gives a consistent view of its log and its state. Begin to read here
    shard_count      finds out how many shards the peer's cluster has
    readable         reads the log's entries, and goes on past damaged records
    state            reads keys and sessions, and has `Player`, which applies entries as a peer does
    effects          applies one operation, and tells what it did: its reply, and its rows before and after
    window           restores the state at any index of the window
    spilling_window  does the same in bounded memory, with temporary files
    lazy_replay      computes only the states that are asked for, and skips to them where that is faster
    entry_source     joins the entries of the log with the compacted ones of the recent past
    past             replays all that the log, the window and the kept exports reach, with each operation's outcome

These modules decode entries, and put them into words:

    describe         turns an entry into the object of `inspect log --json`
    wording          turns an entry or an outcome into a sentence
    table            lays entries out as a table for a terminal
    token_names      names the author of an operation, and hides the verifiers of tokens
    scan             extracts what an entry says about leaders, members, moves and configurations
    sizes            finds the size, the author and the written keys of an operation (`inspect log --stats`)
    key_changes      finds each key's value before and after an operation, for the log browser

These modules answer the questions in `verbs.VERBS`, as do `state`, `entry_source` and `directory`:

    info             says who a peer is, and what it would recover (`inspect info`)
    listing          chooses entries, and shows them (`inspect log`)
    cut_listing      shows the entries that a repair has cut from the log (`inspect log FILE`)
    follow           shows new entries as the log grows (`inspect follow`)
    history          finds the operations on one key (`inspect history DIR KEY`)
    write_counts     counts the keys that each operation changed (`inspect history DIR`)
    activity         counts the write requests over time, without a replay (`inspect --html`)
    replay           computes the state at an index, and compares it with the stored state (`inspect replay`)
    moment           reads a group's rows as of a time (`--at`)
    verify           checks everything that can be checked in one directory
    survey           collects what the verdict needs to compare this peer with others
    traces           collects the events in the log and the journal, for the timeline and `inspect diff`
    sums             computes checksums of entries, to compare two recent pasts without decoding them
    skim             checks and fingerprints the records of a log, to compare two logs without decoding them
    outline          summarizes a group's entries and moves without a replay, to rule out lost writes cheaply
    writes           lists the states of each shard and the writes between them (`inspect lost`)
"""
