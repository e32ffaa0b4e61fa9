"""The version of shardkv. This is its only place: the package's metadata, the commands and the pages read it here."""

VERSION = "2.1.0"
