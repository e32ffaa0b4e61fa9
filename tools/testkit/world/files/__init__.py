"""The files of simulated hosts: real folders, which a crash changes as the model in `disk` says.

host_files       `HostFiles`: the per-host state that these modules call `host`
folder           keeps a real folder and its model in step
file_calls       the stand-ins that open, write and sync
directory_calls  those that make, move, remove and list names
locations        which host's folder a path is in
crash_points     where a crash strikes
databases        the files of SQLite and LMDB
database_points  crashes between their transactions
unsynced_commits which commits of SQLite a real crash could lose
raw_opens        files that are opened by calling `io.FileIO` or `sqlite3.Connection`
handles          what is closed when a program ends; `untracked_handles` and `log_handlers` find more of it
wrong_folder     checks that look in the wrong place
cache_detection  checks that a cache answers
"""
