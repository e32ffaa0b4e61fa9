"""Chaos: inject faults into real processes while clients use them, then check what the clients saw and what is on the
disks. `shardkv chaos` is the command.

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
