"""The ids of clients."""

from random import Random
from typing import Final

SHARED_CLIENT_ID_SUFFIX: Final = 0xED0
"""The low bits of the ids of the Redis port's clients. All other ids are odd. To a peer an id is only a number, but the
port sends the writes of many connections through one client, and an undo must not mistake them for the work of one
program."""
_CLIENT_ID_SUFFIX_MASK: Final = 0xFFF


def new_client_id(rng: Random, *, shared: bool = False) -> int:
    """Draw an id, which is never 0. A `shared` client sends the writes of several programs."""
    bits = rng.getrandbits(63)
    return (bits & ~_CLIENT_ID_SUFFIX_MASK) | SHARED_CLIENT_ID_SUFFIX if shared else bits | 1


def is_shared_client(client: int) -> bool:
    """Return whether several programs may have written under this id. All writes without a session have the id 0."""
    return client == 0 or client & _CLIENT_ID_SUFFIX_MASK == SHARED_CLIENT_ID_SUFFIX
