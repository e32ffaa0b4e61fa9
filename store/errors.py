"""The base class of all storage errors. Its subclasses are in `shardkv.store.engine`."""


class StoreError(Exception):
    """A problem with this peer's storage. Unless the peer can repair it, it reports it in one line and exits."""
