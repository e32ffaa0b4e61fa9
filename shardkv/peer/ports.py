"""How a peer opens a port, and which tokens it accepts there. A serving peer and a waiting one do both in the same way."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

import trio

from shardkv.peer.settings import PeerSettings
from shardkv.raftlog.authors import OPERATOR, PEER
from shardkv.raftlog.net.access import Access, Role, Token, token_id
from shardkv.raftlog.net.address import Address, CannotListen, address_text
from shardkv.raftlog.net.tcp_server import UNKNOWN_TOKEN


async def listen(tasks: trio.Nursery, setting: str, serve: Callable[..., Awaitable[None]], address: Address) -> Address:
    """Start a server on `address` as a task in the nursery `tasks`, and return the address on which it really listens. The
    server is the function `serve`, which is run by `tasks.start(serve, address)`.

    Raises `CannotListen` if the address cannot be used. `setting` is the name of the peer's setting that the address comes
    from, and appears only in that error's message.
    """
    try:
        bound: Address = await tasks.start(serve, address)
    except (OSError, UnicodeError) as error:  # the second for a name that no name server may be asked for
        why = getattr(error, "strerror", None) or error
        raise CannotListen(f"cannot listen on {address_text(address)}: {why} (the setting `{setting}`)") from error
    return bound


def about_the_secret(text: str) -> str:
    """Reword a refusal of one of the peer's own calls. The server advises a client, but a peer's token is its secret."""
    return text.replace(UNKNOWN_TOKEN, "the two peers have different cluster secrets (`secret`, or --secret-file)")


def _verifiers(secret: Token) -> list[bytes]:
    return [Token(one).verifier for one in (secret.secret, secret.second) if one]


def access_of(settings: PeerSettings) -> Access | None:
    """Return the access tokens that a peer with these `settings` accepts from the start, each with its role: the cluster's
    secret for other peers, and the operator's token for administration. Return None if the cluster has no secret, so that
    everybody may do everything."""
    if settings.secret is None:
        return None
    peers = dict.fromkeys(_verifiers(settings.secret), Role.PEER)
    return Access(peers | ({settings.admin: Role.ADMIN} if settings.admin else {}))


def authors_of(settings: PeerSettings) -> dict[bytes, bytes] | None:
    """Return the words by which log entries name a sender that has used a built-in access token, as a mapping from the
    token's id to the word. The word is `PEER` for the cluster's secret and `OPERATOR` for the operator's token. Return None
    if the peer's `settings` have no secret, so that no tokens are used."""
    if settings.secret is None:
        return None
    peers = dict.fromkeys(map(token_id, _verifiers(settings.secret)), PEER)
    return peers | ({token_id(settings.admin): OPERATOR} if settings.admin else {})
