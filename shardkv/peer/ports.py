"""How a peer opens a port, and which tokens it accepts there. A serving peer and a waiting one do both in the same
way."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial

import trio

from shardkv.peer.settings import PeerSettings
from shardkv.raftlog.authors import OPERATOR_AUTHOR, PEER_AUTHOR
from shardkv.raftlog.net.access import AcceptedTokens, Role, Token, token_id
from shardkv.raftlog.net.address import Address, CannotListen, address_text, is_loopback
from shardkv.raftlog.net.tcp_server import UNKNOWN_TOKEN_MESSAGE, TcpServer


async def listen(tasks: trio.Nursery, setting: str, serve: Callable[..., Awaitable[None]], address: Address) -> Address:
    """Start `serve(address)` in `tasks`, and return the address on which it really listens.

    Raises `CannotListen`, whose message names `setting` as the source of the address."""
    try:
        bound: Address = await tasks.start(serve, address)
    except (OSError, UnicodeError) as error:  # `UnicodeError`: the host is not a valid DNS name
        why = getattr(error, "strerror", None) or error
        raise CannotListen(f"cannot listen on {address_text(address)}: {why} (the setting `{setting}`)") from error
    return bound


async def open_own_port(
    tasks: trio.Nursery, port: TcpServer, settings: PeerSettings, trouble: Callable[[str], None]
) -> Address:
    """Open the port for peers and clients, as `listen` does. Call `trouble` if the name of its host hides that no other
    machine can reach it."""
    serve = partial(port.serve, advertised=settings.peers[settings.peer])
    host, number = await listen(tasks, "listen", serve, settings.listen)
    # Debian and Ubuntu map a machine's own name to 127.0.1.1. The peer goes on, since all callers may be on its machine.
    if all(map(is_loopback, port.ips)) and not is_loopback(host) and "localhost" not in host.lower():
        trouble(
            f"no other machine can reach it: here {host} means {', '.join(port.ips)}, which is loopback. "
            f"Correct /etc/hosts, or set `listen` (or --listen) to 0.0.0.0:{number}"
        )
    return host, number


def reword_token_refusal(text: str) -> str:
    """Reword the refusal of one of this peer's own calls. The server's text about an unknown token is meant for
    clients; between peers it means that their cluster secrets differ."""
    return text.replace(
        UNKNOWN_TOKEN_MESSAGE, "the two peers have different cluster secrets (`secret`, or --secret-file)"
    )


def _cluster_secret_verifiers(secret: Token) -> list[bytes]:
    return [Token(one).verifier for one in (secret.secret, secret.second) if one]


def builtin_token_roles(settings: PeerSettings) -> AcceptedTokens | None:
    """Return the built-in tokens with their roles: the cluster's secret for peers, and the operator's token.

    Return None if the cluster has no secret, so that everybody may do everything."""
    if settings.secret is None:
        return None
    peers = dict.fromkeys(_cluster_secret_verifiers(settings.secret), Role.PEER)
    return AcceptedTokens(peers | ({settings.admin: Role.ADMIN} if settings.admin else {}))


def log_authors_by_token_id(settings: PeerSettings) -> dict[bytes, bytes] | None:
    """Map the id of each built-in token to the word by which log entries name its holder: `PEER_AUTHOR` or
    `OPERATOR_AUTHOR`.

    Return None if the cluster has no secret, and so uses no tokens.
    """
    if settings.secret is None:
        return None
    peers = dict.fromkeys(map(token_id, _cluster_secret_verifiers(settings.secret)), PEER_AUTHOR)
    return peers | ({token_id(settings.admin): OPERATOR_AUTHOR} if settings.admin else {})
