"""The port for Redis' clients. It is a client of the cluster that runs inside a peer.

commands      Redis' commands as our transactions and calls
protocol      RESP2 and RESP3, without I/O
connection    one connection and its limits
server        the port
"""
