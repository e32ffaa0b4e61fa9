"""The modules that open, decode and verify one peer's files.

**The rule**: `inspect` runs this code only in the process that `shardkv.tools.inspect.verbs` starts for a question,
because a damaged LMDB file can kill the process that maps it. (`shardkv recover` and the migration call it in their own
process.) The code changes no file of the peer. `shardkv.tools.inspect.cluster` starts that process, and
`shardkv.tools.inspect.queries` has most of its answers.

A peer has a *log* of entries, a *stored state* that is the result of the entries up to some index, and a *recent past*,
which is an undo log of that state. The *window* is the range of entries for which the state before and after can be
computed. To *replay* is to apply entries to a copy of a state, in order to see what they did. A `Replayer` does that.

These modules give access to the files. Each builds on those above it:

    peer_directory     opens a peer's directory, and gives a consistent view of its log and its state. Begin to read
                       here
    shard_count        finds out how many shards the peer's cluster has
    readable_entries   reads the log's entries, and goes on past damaged records
    stored_state       reads keys and sessions, and has `Replayer`, which applies entries as a peer does
    operation_effects  applies one operation, and tells what it did: its reply, and its rows before and after
    undo_window        restores the state at any index of the window
    spilling_window    does the same in bounded memory, with temporary files
    lazy_replay        computes only the states that are asked for, and skips to them where that is faster
    entry_source       joins the entries of the log with the compacted ones of the recent past

These decode entries, and put them into words:

    entry_json         turns an entry into the object of `inspect log --json`
    entry_text         turns an entry or an outcome into a sentence
    entry_events       extracts what an entry says about leaders, members, moves and configurations
    token_names        names the author of an operation, and hides the verifiers of tokens

These examine a whole directory:

    read_facts         collects what the verdict needs to compare this peer with others
    verify             checks everything that can be checked in one directory
"""
