"""Creates exports, copies and repaired directories from a peer's directory.

The modules run in the process that reads:

    export              saves a peer to a file, imports such a file, and copies a peer
    import_consistency  checks that imported peers fit together
    old_tokens          takes the access tokens out of an imported controller
    stale_voters        keeps imported peers from electing a leader that is behind
    repair              copies what is readable of a damaged peer to a new directory
"""
