"""Calls about peers: their state, the leader of a group, a replacement, a shutdown. `shardkv.peer.admin` answers them.

Most calls take an `RpcClient`, which `open_rpc_client` opens. An address is `host:port`. `controller_client` makes the
client for the controllers.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterable, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from typing import TYPE_CHECKING, Any, TypedDict, final

import trio

from shardkv.errors import Refused
from shardkv.peer.status import DisklessPeerStatus, PeerStatus, Problem, decode_diskless_peer_refusal, decode_status
from shardkv.places import peer_name
from shardkv.raftlog.net.base import CallFailed, Denied, RpcClient, TurnedAway, Unresolved
from shardkv.wire.codes import Code
from shardkv.wire.protocol import Method

if TYPE_CHECKING:
    from shardkv.ctrler.api import ControllerClient
    from shardkv.raftlog.net.access import Token


TOKEN_PROPAGATION_TIMEOUT_S = 6.0
"""How long to wait for the peers to learn of a new token, in seconds. They ask every 2 seconds."""
STATUS_TIMEOUT_S = 2.0
"""How long a peer may take to report its state. It may be in another region, and a first call takes several round
trips."""
POLLING_STATUS_TIMEOUT_S = 0.5
"""The shorter status timeout for a caller that polls through the same client, which keeps connecting between the
calls."""


class _BaseRow(TypedDict):
    """The fields of a peer's status row that are known even if the peer does not answer."""

    name: str
    gid: int
    peer: int
    address: str
    state: str
    """running, empty, rescuing, paused, dead, silent or removed."""
    pid: int | None
    denied: str | None
    """Why the handshake was refused, or None if it was not."""


@final
class SilentRow(_BaseRow):
    """The status row of a peer that has not answered."""


@final
class AnsweredRow(_BaseRow, PeerStatus):
    """The status row of a peer that has answered, including the fields of its `PeerStatus`."""


PeerRow = SilentRow | AnsweredRow
"""One peer in the status of a cluster. It has answered if it has a `role`."""


def peer_row(gid: int, peer: int, address: str, status: PeerStatus | None, denied: str | None) -> PeerRow:
    """Build the status row of a peer whose process is unknown. Its state is "running" if there is a `status`, and
    otherwise "silent"."""
    name, state = peer_name(gid, peer), "silent" if status is None else "running"
    seen: SilentRow = {
        "name": name,
        "gid": gid,
        "peer": peer,
        "address": address,
        "state": state,
        "pid": None,
        "denied": denied,
    }
    return seen if status is None else AnsweredRow({**status, **seen})


def with_absent_shards(shards: Sequence[list[Any]]) -> list[list[Any]]:
    """Return a peer's reported `shards` with an "absent" row for each shard that it left out. A peer always reports the
    last shard."""
    reported = {row[0]: row for row in shards}
    return [
        reported.get(shard) or [shard, "absent", 0, None, 0, 0, 0, 0] for shard in range(max(reported, default=-1) + 1)
    ]


def runs_custom_machine(rows: Iterable[PeerRow]) -> bool:
    """Return whether these peers run a user's own state machine. They are in group 0 like controllers, but those
    report a shard."""
    return any(row["gid"] == 0 and row.get("shards") == [] for row in running_peer_rows(rows))


def display_state(row: Mapping[str, Any]) -> str:
    """Return the word that shows a peer's `state` to people, which is "refused" for a silent peer with a refused
    handshake. Programs read `denied` instead."""
    return "refused" if row.get("denied") and row["state"] == "silent" else str(row["state"])


def running_peer_rows(rows: Iterable[PeerRow]) -> list[AnsweredRow]:
    """Return the rows of the peers that are running and have answered."""
    return [row for row in rows if "role" in row and row["state"] == "running"]


@asynccontextmanager
async def open_rpc_client(cluster: bytes, token: Token | None) -> AsyncIterator[RpcClient]:
    """Open a TCP RPC client for the peers of the cluster with the id `cluster`, authenticated with `token`."""
    from shardkv.raftlog.net.tcp_client import TcpRpcClient

    async with TcpRpcClient(cluster, token=token) as rpc:
        yield rpc


def controller_client(rpc: RpcClient, controllers: Sequence[str]) -> ControllerClient:
    """Create a client for the controllers at the addresses `controllers`."""
    from shardkv.ctrler.api import ControllerClient

    return ControllerClient(rpc, controllers)


class _PeerIsEmpty(CallFailed):
    def __init__(self, peer: DisklessPeerStatus) -> None:
        super().__init__(peer.why, sent=True)
        self.peer = peer


async def _ask(rpc: RpcClient, address: str, method: Method, timeout_s: float, *args: Any) -> Any:
    """Call `method` on the peer at `address`, and return the reply without its status code. Raises `CallFailed`, even
    if the peer answers with a refusal."""
    body = await rpc.call(address, int(method), [*args], timeout_s=timeout_s)
    if (empty := decode_diskless_peer_refusal(body)) is not None:
        raise _PeerIsEmpty(empty)
    if isinstance(body, list):
        if not body or body[0] != int(Code.OK):
            raise CallFailed(f"{address} answered {body!r:.100}", sent=True)
        return body[1] if len(body) > 1 else None
    return body


async def peer_status(rpc: RpcClient, address: str, timeout_s: float = STATUS_TIMEOUT_S) -> PeerStatus | None:
    """Fetch the status of the peer at `address`. Return None if it does not answer, or rejects the token."""
    with suppress(CallFailed):
        return await _fetch_status(rpc, address, timeout_s)
    return None


async def fetch_file_rescue_message(rpc: RpcClient, address: str) -> str:
    """Return the message of the peer at `address` if it is saving its deleted files (`shardkv.peer.rescue`), or else
    ""."""
    try:
        await _fetch_status(rpc, address, STATUS_TIMEOUT_S)
    except CallFailed as failed:
        if isinstance(failed, _PeerIsEmpty) and failed.peer.state is Problem.RESCUING:
            return failed.peer.why
    return ""


async def _fetch_status(rpc: RpcClient, address: str, timeout_s: float, *, held: bool = False) -> PeerStatus | None:
    return decode_status(await _ask(rpc, address, Method.PEER_STATUS, timeout_s, *[True] * held))


async def wait_until_token_accepted(token: Token, addresses: Iterable[str]) -> list[str]:
    """Wait, at most `TOKEN_PROPAGATION_TIMEOUT_S`, until the peers at `addresses` accept the new `token`. Return the
    addresses of those that then still reject it. Peers that do not answer are skipped."""
    waiting = list(addresses)
    async with open_rpc_client(b"", token) as rpc:
        with trio.move_on_after(TOKEN_PROPAGATION_TIMEOUT_S):
            while waiting:
                while await _is_denied(rpc, waiting[0]):
                    await trio.sleep(0.1)
                del waiting[0]
        # One peer may have used up the time, so that the others were never asked.
        return [address for address in waiting if await _is_denied(rpc, address)]


async def _is_denied(rpc: RpcClient, address: str) -> bool:
    try:
        await rpc.call(address, int(Method.PEER_STATUS), [], timeout_s=STATUS_TIMEOUT_S)
    except Denied:
        return True
    except CallFailed:
        return False
    return False


async def peer_statuses(
    rpc: RpcClient,
    addresses: Mapping[str, str],
    timeout_s: float = STATUS_TIMEOUT_S,
    denied: dict[str, str] | None = None,
    empty: dict[str, DisklessPeerStatus] | None = None,
    *,
    held: bool = False,
    unresolved: dict[str, str] | None = None,
) -> dict[str, PeerStatus]:
    """Fetch the status of all peers in `addresses` concurrently, and return those that answer, by name.

    The reason for a handshake that either side refused is put into `denied`. If that happens and no peer answers,
    `Denied` is raised. A peer without a disk counts as not answering, and its reply is put into `empty`. Failed DNS
    lookups are put into `unresolved`. With `held`, a peer may leave out absent shards (see `with_absent_shards`).
    """
    found: dict[str, PeerStatus] = {}
    reasons = {} if denied is None else denied

    async def ask(name: str, address: str) -> None:
        try:
            if (status := await _fetch_status(rpc, address, timeout_s, held=held)) is not None:
                found[name] = status
        except TurnedAway as refusal:
            reasons[name] = str(refusal)
        except CallFailed as failed:
            if isinstance(failed, _PeerIsEmpty) and empty is not None:
                empty[name] = failed.peer
            elif isinstance(failed, Unresolved) and unresolved is not None:
                unresolved[name] = str(failed)

    async with trio.open_nursery() as nursery:
        for name, address in addresses.items():
            nursery.start_soon(ask, name, address)
    if reasons and not found:
        raise Denied(next(iter(reasons.values())))
    return {name: found[name] for name in addresses if name in found}


def group_feature_levels(rows: Sequence[PeerRow]) -> dict[int, int]:
    """Return the feature level of each group that has an answering peer in `rows`. Group 0's level is the cluster's."""
    answering = running_peer_rows(rows)
    return {
        gid: max(row["level"] for row in answering if row["gid"] == gid) for gid in {row["gid"] for row in answering}
    }


async def leader_among(rpc: RpcClient, addresses: Mapping[str, str], timeout_s: float = STATUS_TIMEOUT_S) -> str | None:
    """Return the name of the leader among the peers in `addresses`, or None if none claims to lead. A peer that answers
    at another peer's address does not count."""
    statuses = await peer_statuses(rpc, addresses, timeout_s)
    leading = {n: status for n, status in statuses.items() if (status["role"], status["name"]) == ("leader", n)}
    # If two peers think that they lead, the one with the later term does.
    return max(leading, key=lambda name: leading[name]["term"], default=None)


async def set_and_list_failpoints(
    rpc: RpcClient, address: str, specs: Sequence[str], timeout_s: float = 2.0
) -> list[list[Any]]:
    """Set the failpoints `specs` on the peer at `address`, and return all its failpoints: [name, what, spec, how often
    reached] each. Raises `CallFailed`, and `Refused` if a spec is wrong or the peer was not started for this."""
    body = await rpc.call(address, int(Method.PEER_FAILPOINTS), list(specs), timeout_s=timeout_s)
    if not isinstance(body, list) or len(body) != 2:
        raise CallFailed(f"{address} answered {body!r:.100}", sent=True)
    if body[0] != int(Code.OK):
        raise Refused(str(body[1]))
    found: list[list[Any]] = body[1]
    return found


async def request_disk_replacement(
    rpc: RpcClient, address: str, gid: int, peer: int, incarnation: int, timeout_s: float = 8.0
) -> tuple[int, int]:
    """Ask the leader of a group to accept a new disk of a peer. Returns the position (term, index) up to which the
    peer must recover. Raises `Refused` with the reason. Raises `CallFailed` if the outcome is unknown; then try again
    with another incarnation."""
    body = await rpc.call(address, int(Method.PEER_REPLACE), [peer, incarnation], gid=gid, timeout_s=timeout_s)
    match body:
        case [int(Code.OK), [int(term), int(index)]]:
            return term, index
        case [int(), str(why)]:
            raise Refused(why)
        case _:
            raise CallFailed(f"{address} answered {body!r:.100}", sent=True)


async def request_peer_shutdown(rpc: RpcClient, address: str, timeout_s: float = 2.0) -> bool:
    """Ask a peer to hand over leadership and end. Returns whether it has accepted."""
    try:
        await _ask(rpc, address, Method.PEER_SHUTDOWN, timeout_s)
    except CallFailed:
        return False
    return True
