"""Support for running and testing user-defined state machines on shardkv's Raft.

simple_machine     the base class
determinism        checks a machine without a cluster
client             sends it commands, in a simulation or over TCP
machine_peer       a real peer that runs one
machine_cluster    a group of such peers
"""
