"""The random id that a client sends with its writes, and what a reader of the log can tell from it.

To a peer an id is only a number. But the Redis port sends the writes of many connections through one client, and an undo
must not take them for the work of one program. So the port's ids end in `SHARED_SUFFIX`, and all others are odd.
"""

from __future__ import annotations

from random import Random
from typing import Final

SHARED_SUFFIX: Final = 0xED0
_SUFFIX_MASK: Final = 0xFFF


def new_client_id(rng: Random, *, shared: bool = False) -> int:
    """Draw an id, which is never 0. A `shared` client sends the writes of several programs."""
    bits = rng.getrandbits(63)
    return (bits & ~_SUFFIX_MASK) | SHARED_SUFFIX if shared else bits | 1


def is_shared_client(client: int) -> bool:
    """Return whether several programs may have written under this id. All writes without a session have the id 0."""
    return client == 0 or client & _SUFFIX_MASK == SHARED_SUFFIX
