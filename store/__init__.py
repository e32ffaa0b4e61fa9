"""Named tables in a database, with durable transactions. This package knows nothing about Raft.

**The rule of this package**: a write transaction is durable when its block ends normally. If the block raises, it has
no effect. All commits are synced; there is no option to change that. If a commit fails, its outcome is unknown, and the
peer must exit.

An *engine* is one open database. A *payload* is the value of a key, and a *record* is a payload with its checksum. To
*fence* an engine is to make it refuse all further calls. The *owner* is the one process that may write; processes that
write to a database together are its *sharers*. The `path` of a database is its directory.

The path of a write, from the interface to the disk:

    engine          the protocols of engines, transactions and writers, and their errors. Begin to read here
    overlay         keeps writes in memory above a database, until they are flushed in one batch
    writer          runs write transactions in a thread, so that the event loop does not wait for the disk
    lmdb_engine     the engine on disk: creating, opening, transactions and closing
    records         the checksum around each stored value, and the encoding of numbers in keys
    memory_engine   the engine in memory, for simulations and tests

The files of a database:

    directory       the locks that say who may write, and the syncing of files and directories
    presence        whether a file exists, without taking an I/O error or a missing permission for "no"
    held_files      which files a writer has open, and whether they are still those in the directory
    read_guard      tells a reader whether a writer may have overwritten what it has read
    data_file       checks data.mdb for damage before LMDB opens it
    lock_file       gives lock.mdb its disk space, so that a read on a full disk does not kill the process
    semaphores      frees and removes the locks that a killed process leaves on macOS
    stamp           says to which cluster, group and peer a database belongs
    scrub           reads all records in the background, to find damage early
    rescue          copies an open database whose files were deleted or replaced

Disk space:

    space           the alarm that refuses puts while there is still room for deletes
    reserve         the space that a database allocates ahead, and whether a commit fits into it
    map_size        the size of LMDB's memory map, beyond which a database cannot grow

Threads and processes, mostly for the embedded store:

    caller_commits  lets a program's own threads commit, although they can be interrupted at any line
    multi_process   the engine for several processes that write to one database
    process_local   state that a forked process must not take over from its parent
    inherited       what a forked process does with the databases that its parent had open

Others:

    segments        numbered append-only files with a size budget, for a peer's undo log
    failpoints      named places at which a test can make a peer exit, wait or fail
    errors          the base class of all errors of storage

This package imports nothing from the packages above it. Only `lmdb_engine`, `caller_commits`, `data_file`,
`lock_file` and `rescue` import `lmdb`, and only `writer` imports `trio`.
"""
