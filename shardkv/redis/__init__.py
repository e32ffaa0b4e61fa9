"""The port for Redis' clients. It is a client of the cluster that runs inside a peer.

actions       what commands are made of: errors, arguments, and steps with a reply
commands      the commands on single keys, as actions
scripts       the scripts of known libraries, as actions
databases     the keys of SELECT
jobs          how a client does actions
patterns      of KEYS and SCAN
calls         the commands on all keys
protocol      RESP2 and RESP3, without I/O
connection    one connection and its limits; `connection_commands` has PING, CLIENT and the like
multi         MULTI, EXEC and WATCH
server        the port
"""
