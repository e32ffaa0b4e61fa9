"""`shardkv inspect`: read what is on a peer's disk, whether the peer is stopped, running or damaged.

A damaged file may kill the process that reads it. So one process prints (`shardkv.tools.cli.inspect`), and another one
reads:

    reader                    asks: it starts the process below, or `remote` for a running peer
    verbs                     the process that reads, and its table of questions
    directory                 opens the environments of a peer
    info, listing, follow, state, replay, history, verify, survey, traces, export, repair      answer the questions
    describe, wording, table  show an entry as an object, in words, and as lines

`verdict`, `commitment`, `beside`, `key_history`, `diff`, `timeline` and `shiviz` put the answers of several peers together.
"""
