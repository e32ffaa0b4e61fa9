"""Whole clusters in one process, in virtual time, with all random choices drawn from a seed.

The peers, clients and controllers run the same code as in production. Only the network
(`shardkv.tools.testkit.sim_cluster.network`), the disks and the clock (`shardkv.tools.testkit.world.base.virtual_time`)
are simulated. One such simulation is a *world*, and a simulated machine in it is a *host*.

**The rule**: equal seeds give equal traces, also in different processes.

From a world to a cluster:

    world            the clock, network, disks, hosts and trace of one simulation. Begin to read here
    network          delivers, delays and drops messages between hosts
    disk             what survives a crash, and how long a commit takes
    hardware         the disks and clocks of one peer
    node             runs one peer on the network of messages
    group            a Raft group whose peers can crash, start again and lose their disks
    cluster          controllers, shard groups and clients
    client           clients of a group that runs a user's own state machine

Among the hosts of a `World` (`shardkv.tools.testkit.world`), which has simulated sockets for any program:

    world_adapter    puts a cluster there, so that users can test their own service with it
    tcp              uses that world's TCP in place of `network`
    real_peer        runs the complete peer of production on such a host

Faults and checks:

    crashable        carries out the faults of `Cluster` (`shardkv.tools.testkit.harness`) on simulated peers
    faults           injects random faults into users' tests
    crash_points     finds out which peer has reached a named crash point
    point_sweep      runs a test again with a crash at each point that it reaches
    invariants       checks Raft's invariants after each step of each peer
    election_causes  checks that each peer records the true cause of its elections
    checks           lets a group or a cluster recover at the end of a test, and checks that its peers agree
    directories      writes simulated disks to real directories, for `shardkv inspect`
    both             the fixture `shardkv_both`, which runs one test on simulated and on real peers
    fixture_cluster  the simulated cluster of that fixture
"""
