"""Random simulations of whole clusters, for `shardkv simulate`.

A seed decides everything: the shape of the cluster, its load, and which faults can happen at all. Then it plays the run.

    shape       what a world is like
    faults      the faults; `nemesis` decides when they happen and whom they may hit
    clients     read and write, and record the answers
    changes     change the configuration at the same time
    ledger      records what the state machines do, and checks it
    run         plays one seed and gives the verdict
    phases      the scripted situations with which a seed ends
    backups     an operator makes backups during the faults, and restores one at the end
    twins       an empty group with the number of a living one
    campaign    plays many seeds
    story       shows one seed to people
"""
