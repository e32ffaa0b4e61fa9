"""The `shardkv` command line, with one module per topic.

A module is imported only when one of its commands runs: `main` has just the names of the commands and of their modules.
`common` has what the commands share: finding the cluster, turning errors into exit codes, and printing.
"""
