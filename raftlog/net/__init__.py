"""The network between peers, and between clients and peers: its interface, and its implementation with TCP.

The *caller* is the side that *dials*, which means to connect and to do the handshake. It is a peer, which sends Raft
*messages*, or a client, which sends *requests* and gets *replies*. All three travel in batches, inside length-prefixed
*frames*. A caller proves a secret *token*, which gives it a *role*. A server stores only the token's hash, the
*verifier*. A *keepalive* (or *sign of life*) is a reply that belongs to no request, by which a caller tells a slow
connection from a dead one.

Both sides use these modules:

    base                 defines the interface and its errors. The simulator implements it too. Begin to read here
    address              parses and writes `host:port`
    frames               encodes handshakes, messages, requests and replies, without I/O
    access               defines tokens, roles and their proofs, without I/O
    tls                  encrypts a connection, and loads certificates
    keepalive            defines the keepalives, and notices their absence
    tcp_link             dials, sets socket options, and queues what waits to be sent

The caller's side:

    tcp_transport        keeps a peer's connections to the other peers, and sends its messages
    tcp_client           makes a client's calls
    cancellation         keeps a block's own error if the closing of its client is cancelled
    tcp_shared           lends a client's connections to other threads
    resolver             looks up host names, and remembers the answers

The server's side:

    tcp_server           runs a peer's port
    server_limits        defines its limits
    pending_connections  limits the connections that have not proved a token yet
    server_handshake     answers a handshake, and checks the proof
    admission            decides which clients get a place at a full port
    client_connection    tracks a client's open requests, its unsent replies, and the quota of its token
"""
