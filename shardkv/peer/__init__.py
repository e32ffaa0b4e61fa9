"""The process of a peer: what stands between its sockets, its disk and its state machine.

server                 takes requests, and replies from the replicated state
admin, metrics         what a peer says about itself
tokens                 who may call
disk, first_format     opens, repairs and watches the disk
disk_views, exports    the disk for callers that cannot read its files
kvsrv                  a single server without Raft
host, kvsrv_host       put all of it together, and run it
"""
