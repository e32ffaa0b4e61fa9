"""Audit each restart of a peer in a test: what the peer has recovered must be what its disk held.

**The rule**: the audit only reads, shares no code with `shardkv.raftlog.recovery`, and never guesses. Of a damaged disk it
compares what must survive any repair, and says that it has left out the rest.

    facts      what is compared, and its words
    stored     the disk's side: what a start must recover from log/ and state/
    restart    the peer's side, and the comparison. Begin to read here
    results    collects the results of one test
    processes  the file through which real peers send their results to the test
"""
