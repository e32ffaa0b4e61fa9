"""Random simulations of whole clusters, for `shardkv simulate`.

A seed decides everything: the shape of the cluster, its load, and which faults can happen at all. Then it plays the run.

    campaign     plays many seeds in several processes
    run          plays one seed and gives the verdict. Begin to read here
    shape        draws what a world is like
    ledger       records what the state machines do, and checks it
    catching_up  pauses a time limit while a peer catches up
    phases       has the scripted situations with which a seed ends
    story        shows one seed to people

The other modules act on the cluster:

    nemesis      decides when faults happen and whom they may hit
    faults       defines the faults
    old_copy     puts a peer back to an old copy of its disks
    twins        starts an empty group with the number of a living one
    clients      reads and writes keys, and records the answers
    recipes      uses counters, transactions, expiring keys, watches and locks
    changes      changes the configuration
    backups      makes backups during the faults, and restores one at the end
    upgrade      raises the cluster's feature level
"""
