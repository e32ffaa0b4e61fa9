"""The simulated network, from the wire up to Python's calls.

links         latency, bandwidth and loss; the hosts' addresses
ports         `HostNetworkStack`: a host as the network sees it
tcp, udp      what the kernels do
waiting       how tasks wait for a socket
dns           name resolution
sockets       the socket objects that programs get, with their `socket_options`
socket_calls  the stand-ins that make sockets and look up names
polling       those for `select` and `poll`

A send is also a crash point. `HostNetworkStack.watcher` tells `shardkv.tools.testkit.world.files.crash_points` of it.
"""
