"""A running cluster as seen over the network.

running             `RunningCluster`: its controllers, members and peers. Begin here.
known_peers         where the search for its peers begins
search              how it goes on
peer_calls          the single calls to a peer
changes             an operator's join, leave or move
refresh             bring an old `cluster.toml` up to date
tokens              wait until the peers know the tokens
survey              how the cluster is, for `shardkv status`
health, unfinished  what the answers mean, and what waits for the operator
old_level           why an old feature level has not risen yet
"""
