"""The base of all errors of storage. The kinds of it are in `shardkv.store.engine`."""


class StoreError(Exception):
    """A problem with this peer's storage. The peer reports it in one line and exits."""
