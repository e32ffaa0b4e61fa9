"""The test kit: what `shardkv.testing` offers.

    harness         `Cluster`: the faults, waits and workload of a test, and the cluster of real processes
    sim_cluster     a whole cluster in a simulation, from one seed
    audit           compares a peer with its disk, while it runs and when it restarts
    state_machines  users' own state machines on our Raft
    world           `World`: simulated sockets and files for any Trio or asyncio program
    check_crashes   crashes a function that writes real files, and checks each state
    powercut        records any program, and builds the states that a power cut can leave
    history         checks histories for linearizability and transaction isolation

Import the names from `shardkv.testing`. These paths are not public.
"""
