"""Random simulations of whole clusters, for `shardkv simulate`.

A seed decides everything: the cluster's parameters, its load, which faults can happen at all, and the run itself.

    campaign            runs many seeds in several processes
    run                 runs one seed and gives the verdict. Begin to read here
    parameters          draws the random parameters of a world
    ledger              records what the state machines do, and checks it
    group_time_check    compares a group's time with the true one
    catch_up_deadlines  pauses a time limit while a peer catches up
    phases              has the scripted scenarios that end a seed
    timeline            shows one seed's events as text or HTML

The other modules act on the cluster:

    nemesis             decides when faults happen and whom they may hit
    faults              defines the faults
    disk_rollback       puts a peer back to an old copy of its disks
    duplicate_group     starts an empty group with the gid of a running one
    clients             reads and writes keys, and records the answers
    feature_workload    uses counters, transactions, expiring keys, watches and locks
    config_changes      changes the configuration, through operators who also check the controllers
    backups             makes backups during the faults, and restores one at the end
    upgrade             raises the cluster's feature level
"""
