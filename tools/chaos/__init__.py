"""Chaos: inject faults into real processes while clients use them, then check what the clients saw and what is on the
disks. `shardkv chaos` is the command.

All connections pass through a proxy that drops or delays messages. In each group, one peer has a small disk that can be
filled, and one has a FUSE file system that can lose unsynced writes.

Besides the history of the clients, the peers' exits and the final disks, a run of shardkv itself checks these things:

* A watch misses no change, and is reset only when a shard's move is cancelled.
* The writes of a lock's holders come in the order of their fencing tokens.
* Each key of `--bulk` has its last acknowledged value, or a later one whose write had an unknown outcome.
* No peer has to repair its disk, since no fault corrupts data that was synced.
* A killed controller recovers the configuration on its disk, and every change finishes within a minute.
* Clients find their way after failovers and silent connections, and get no needless `Maybe`.
* Keys expire neither early nor late, even after a suspend or a change of the clocks.
* A peer whose disk hangs exits within ten seconds.

    run          runs a whole chaos test
    outcome      a run's plan, verdict and statistics
    load         what the clients do
    faults       all faults, from the modules `*_faults`; `fault` is their type, and `nemesis` schedules them
    arena        the running system, and what faults can do to it
    system       what a run must know about the servers: the class `System`, for users to extend
    servers      runs the members of a user's `System`
    cluster      shardkv itself as the system
    machine      clusters that run somebody's own state machine
    places       the disks: normal, small, or losing unsynced writes (`power_loss_files`, `power_loss_mount`)
    clocked_peer a peer whose wall clock can be changed
    page         the report as a page
"""
