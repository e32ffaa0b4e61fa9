"""The port for Redis' clients. It is a client of the cluster that runs inside a peer.

An *action* is what a command does with keys: steps of a transaction, and a function that makes the reply from their
results. A command's name and arguments are its *words*. A *stranger* is a client that has not authenticated yet.

The path of a command:

    server               the port: checks each command, and decides who does it. Begin to read here
    connection           one connection, its buffers and their limits
    protocol             RESP2 and RESP3, without I/O
    actions              defines actions, errors and the checks of arguments
    databases            gives keys the prefix of the database that SELECT has chosen
    jobs                 does actions through a client, if this peer's own node cannot

The commands:

    commands             those on named keys, as actions
    scripts              the scripts of known libraries, as actions
    multi                a connection's queued commands and watched keys
    compound_commands    EVAL, EVALSHA, WATCH and EXEC: how the server carries out a script or a transaction
    calls                those that need several calls, such as KEYS, SCAN and FLUSHDB
    patterns             the patterns of KEYS and SCAN
    connection_commands  PING, CLIENT and others that need no key
"""
