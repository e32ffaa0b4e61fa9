"""Host names: DNS lookups, and a TCP connection to the first of a host's addresses that answers.

**The rule**: a peer whose address is already known stays reachable when the name server is slow or failing. A lookup
runs in a task of its own, so its answer is kept even if nobody waits for it any more.
"""

from __future__ import annotations

import encodings.idna  # noqa: F401  # or the first lookup would load it, beside a fork or without a free descriptor
import socket
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from itertools import chain, zip_longest

import trio

DNS_LOOKUP_TIMEOUT_S = 30.0
"""How long a lookup may take. By default the C library tries three name servers twice, for five seconds each."""
USE_CACHED_ADDRESS_AFTER_S = 0.1
"""If a lookup has taken this long, callers use the last answer."""
HAPPY_EYEBALLS_DELAY_S = 0.25
"""How long to wait for a connection to one of a host's addresses before trying the next address in parallel (RFC
8305)."""
_NO_SUCH_HOST_ERRNOS = (socket.EAI_NONAME, getattr(socket, "EAI_NODATA", socket.EAI_NONAME))


@dataclass
class _CachedLookup:
    """The cached DNS result for one host name. `done` is None unless a lookup is running."""

    ips: Sequence[str] = ()
    done: trio.Event | None = None
    began: float = 0.0
    failure: str = ""
    is_unknown: bool = False
    """Whether the failed lookup reported that the name does not exist. Known addresses are kept anyway, because glibc
    also reports this during an outage if it consults another source after DNS. The handshake notices if an address has
    passed to another peer."""


class Resolver:
    """A caching DNS resolver for one client or peer. It runs at most one lookup per name at a time, in a task started
    with `start_soon`."""

    def __init__(self, start_soon: Callable[[Callable[[], Awaitable[None]]], None]) -> None:
        self._start_soon = start_soon
        self._names: dict[str, _CachedLookup] = {}

    async def resolve(self, host: str) -> Sequence[str]:
        """Return the IP addresses of a host. If no lookup has ever found one, raises `ConnectionError` if there is no
        such host, and `TimeoutError` if the name servers give no answer."""
        with suppress(OSError, ValueError):
            socket.inet_pton(socket.AF_INET6 if ":" in host else socket.AF_INET, host)
            return (host,)
        name = self._names.setdefault(host, _CachedLookup())
        if name.done is None:
            name.done, name.began = trio.Event(), trio.current_time()
            self._start_soon(partial(_look_up, host, name, name.done))
        with trio.move_on_at(name.began + USE_CACHED_ADDRESS_AFTER_S if name.ips else float("inf")):
            await name.done.wait()
        if not name.ips:
            raise (ConnectionError if name.is_unknown else TimeoutError)(
                f"the DNS lookup of {host!r:.80} failed: {name.failure}"
            )
        return name.ips

    def has_failed(self, host: str) -> bool:
        """Return whether the last lookup of this name has failed."""
        return host in self._names and bool(self._names[host].failure)

    def stale_address_note(self, host: str) -> str:
        """Return what to append to an error if the host's address may be outdated; otherwise ""."""
        name = self._names.get(host)
        if name is None or not name.ips or (not name.failure and name.done is None):
            return ""
        return (
            f" (at its last known address; the DNS lookup {f'failed: {name.failure}' if name.failure else 'is slow'})"
        )


async def _look_up(host: str, name: _CachedLookup, done: trio.Event) -> None:
    try:
        with trio.fail_after(DNS_LOOKUP_TIMEOUT_S):
            found = await trio.socket.getaddrinfo(host, 0, type=socket.SOCK_STREAM)
        name.failure = ""
        families: dict[int, list[str]] = {}
        for family, _, _, _, (ip, *rest) in found:
            families.setdefault(family, []).append(f"{ip}%{rest[2]!s}" if rest[2:] and rest[2] else str(ip))
        name.ips = [ip for ip in chain(*zip_longest(*families.values())) if ip]  # IPv6 and IPv4 in turn
    except trio.TooSlowError:
        name.failure, name.is_unknown = f"no answer in {DNS_LOOKUP_TIMEOUT_S:g} s", False
    except (OSError, ValueError) as error:  # ValueError: the text cannot be a host name
        name.failure = str(error)
        name.is_unknown = not isinstance(error, OSError) or error.errno in _NO_SUCH_HOST_ERRNOS
    finally:
        name.done = None
        done.set()


async def connect_to_any(ips: Sequence[str], port: int) -> trio.SocketStream:
    """Connect to the first address that answers. Raises `OSError`. Trio offers this only together with its own DNS
    lookup."""
    if len(ips) == 1:
        return await trio.open_tcp_stream(ips[0], port)
    streams: list[trio.SocketStream] = []

    async def attempt(ip: str, failed: trio.Event) -> None:
        with suppress(OSError):
            streams.append(await trio.open_tcp_stream(ip, port))
            nursery.cancel_scope.cancel()
        failed.set()

    try:
        async with trio.open_nursery() as nursery:
            for ip in ips:
                nursery.start_soon(attempt, ip, failed := trio.Event())
                with trio.move_on_after(HAPPY_EYEBALLS_DELAY_S):
                    await failed.wait()
        if not streams:
            raise OSError(f"all attempts to connect to port {port} of {', '.join(ips)} failed")
        return streams.pop(0)
    finally:
        for stream in streams:
            stream.socket.close()
