"""The process of a peer: what stands between its sockets, its disk and its state machine.

settings                       what a peer must be told
server                         takes requests, and replies from the replicated state
status, admin, metrics         what a peer says about itself
tokens                         who may call
askers                         tells the journal who has asked for a change
disk, first_format             opens, repairs and watches the disk
cut_entries                    saves the entries that a repair cuts from the log
open_databases, rescue         notices that the disk's files were deleted, and saves them
rescue_marker, put_back        whether the next start may put that copy back, and how it does
output                         standard output and standard error, which never block
ports, waiting                 opens ports; those of a peer that has no disk to serve from
disk_views, exports            the disk for callers that cannot read its files
shard_views                    a shard as of one moment, for a backup
past, past_format              the undo log for `inspect`
initial_copy                   which flushes that log leaves out
kvsrv                          a single server without Raft
suspends                       a clock that counts the time in which the machine sleeps
replica                        a disk with its node: raft_replica or kvsrv_replica
host                           puts all of it together, and runs it
"""
