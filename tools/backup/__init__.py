"""Backups: the keys of a cluster or a folder in one file, and the way from there into shards.

source    shards from an old copy, which a `Mover` reads as if a group had frozen them
"""
