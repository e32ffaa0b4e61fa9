"""Who wrote what (`inspect history` and `inspect log --stats`).

One key:

    key_on_peer      asks one peer for the history of a key
    key_in_cluster   puts the answers of all peers together

All keys. A *run* is one client's writes of one kind, without a long pause:

    writers          defines which writes count as one client's
    write_runs       lists all recent writes as runs (`inspect history DIR`)
    recent_writes    adds to that list what it may lack
    write_run_names  names a run, and builds the command that undoes it
    mass_writes      finds the mass deletes and loads among the runs
    destroyed_keys   counts the different keys that each run destroyed, and the older ones among them
    related_runs     finds the runs that may belong to the same accident

Statistics:

    write_activity   counts the write requests of each group over time
    log_stats        sums up who and what fills a log
    write_rate       finds its busiest second and its longest pause
"""
