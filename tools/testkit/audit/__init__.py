"""Audit the peers of a test on both sides of a crash: the disk must hold what the peer had, and a restart must recover
that.

**The rule**: the audit only reads, and never guesses. Of a damaged disk it compares what must survive any repair, and
says that it has left out the rest.

    restart      compares a restarted peer with its disk. Begin to read here
    stored       what a start must recover from log/ and state/. It shares no code with `shardkv.raftlog.recovery`
    running      compares a running peer with what a start would make of its disk
    differences  the part of that which concerns log/
    votes        the part which tries out how the restarted peer would vote
    overwrites   notices that the test has overwritten a running peer's file
    syncs        checks the syncs around a real peer's renames
    facts        what is compared, and its words
    results      collects the results of one test
    processes    the file through which real peers send their results to the test
"""
