"""Backup and restore: writing all keys of a cluster or an embedded store to one file, and loading such a file into
shards.

folder            back up a folder, and restore one
restore           give a new cluster its shards and its first configuration
peer_directories  create the peers of a new group with their keys
first_state       the state and the log with which such a peer begins
floor             the floor of versions after a restore
frames            the frames of backups and exports
file              the file of a backup: its writer and its reader
target            where a new backup goes: a file or a stream
take              write a cluster to a backup
spool             the keys of a backup, in any number of shards
runs              lists of pages in a temporary file
sorter            pages of rows, sorted into shards in a temporary file
source            shards from an old copy, which a `Mover` reads as if a group had frozen them
"""
