"""Clusters for tests that kill peers, cut links, break disks, and check the result.

A *peer* is one server of a cluster, and a *group* is a set of peers that replicate the same data with Raft. The peers
of group 0 are the *controllers*, which keep the *configuration*: the record of which group serves which shard. A *crash
point* is a named place in a peer's code at which a test can crash it. A *mistake* is a test's wrong use of its cluster,
such as a fault that had no effect because the test forgot `await` or `async with`.

**The rule**: `Cluster` checks the arguments of each call, checks the peer's state, and records the fault. A subclass
only carries the fault out. That is why one test behaves alike on real processes (`ProcessCluster`) and on simulated
peers (`shardkv.tools.testkit.sim_cluster`).

What a test calls:

    cluster             `Cluster`: all faults and waits, for real and simulated peers. Begin to read here
    process_cluster     `ProcessCluster`: carries the faults out on real processes
    workload            clients that use the cluster during the faults, and then check what they were told
    churn               takes one group through the usual faults that its peers must recover from

What these use:

    controller_clients  clients of the controllers that need no closing, or that ask only one controller
    change_check        checks the history and the shards that the controllers' changes have left
    churn_failovers     replaces the controllers' leader in the middle of changes, while operators work
    churn_situations    draws these failovers from the seed
    churn_group         the crashes, restarts and waits from which a churn is built
    crash_points        the named points at which a peer can crash, and the reasons why a peer is down
    damage              chooses the record in which a bit is flipped
    kept_connections    lets the calls of a churn share their connections to real peers
    late_workload       notices a workload that has begun only after the faults were over
    membership_gate     holds a test's own changes back while a churn has removed or paused a group
    progress            each peer's role and log positions, and which leader a majority follows
    shard_mover         moves shards during a workload, and checks the controllers' history
    snapshots           makes a group write a snapshot now
    stored_config       reads the configuration from one controller's disk
    watchdog            ends real peers, even if the test's process is killed

The report of a test:

    awaits              notices a missing `await`, and one outside of Trio
    call_log            records the calls of a test's own clients; `call_arguments` copies their arguments
    disk_verdict        finds the faults on the disks that the test has not ordered
    fault_log           records the faults of a test, and finds those that had no effect
    peer_exits          finds in a peer's log file why it exited, and whether a bug was the cause
    scenario            turns the fault log into the record that a failed test leaves beside its disks
    timeline            prints that record and the peers' events as one timeline
"""
