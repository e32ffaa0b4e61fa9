"""The command line, clusters on one machine, and everything that reads, crashes or measures a cluster.

This package may import all others, and none of them imports it. It makes no decisions about data: its commands are
clients like any other. `ARCHITECTURE.md` says what its parts do, and in which order they may import each other.
"""
