"""Simulated worlds: whole clusters in one process, in virtual time, from a seed.

The peers, clients and controllers run the same code as in production. Only the network (`shardkv.tools.sim.network`),
the disks and the clock (`shardkv.tools.simnet.base.virtual_time`) are simulated. Equal seeds give equal traces, also in
different processes. `joined` puts a cluster among the hosts of a simulated network for any program.
"""
