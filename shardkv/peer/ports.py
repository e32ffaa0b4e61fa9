"""How a peer opens a port, and which tokens it accepts there. A serving peer and a waiting one do both in the same way."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

import trio

from shardkv.peer.settings import PeerSettings
from shardkv.raftlog.authors import OPERATOR, PEER
from shardkv.raftlog.net.access import Access, Role, Token, token_id
from shardkv.raftlog.net.address import Address, CannotListen, address_text


async def listen(tasks: trio.Nursery, setting: str, serve: Callable[..., Awaitable[None]], address: Address) -> Address:
    """Start `serve` at the address of this setting. Raises `CannotListen`."""
    try:
        bound: Address = await tasks.start(serve, address)
    except (OSError, UnicodeError) as error:  # the second for a name that no name server may be asked for
        why = getattr(error, "strerror", None) or error
        raise CannotListen(f"cannot listen on {address_text(address)}: {why} (the setting `{setting}`)") from error
    return bound


def _verifiers(secret: Token) -> list[bytes]:
    return [Token(one).verifier for one in (secret.secret, secret.second) if one]


def access_of(settings: PeerSettings) -> Access | None:
    """The tokens that a peer accepts; None if everybody may do everything."""
    if settings.secret is None:
        return None
    peers = dict.fromkeys(_verifiers(settings.secret), Role.PEER)
    return Access(peers | ({settings.admin: Role.ADMIN} if settings.admin else {}))


def authors_of(settings: PeerSettings) -> dict[bytes, bytes] | None:
    """What the log calls the tokens of `access_of`, by their ids."""
    if settings.secret is None:
        return None
    peers = dict.fromkeys(map(token_id, _verifiers(settings.secret)), PEER)
    return peers | ({token_id(settings.admin): OPERATOR} if settings.admin else {})
