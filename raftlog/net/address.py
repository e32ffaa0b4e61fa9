"""Addresses: `host:port` as text, (host, port) as a value. IPv6 addresses have brackets in the text."""

from __future__ import annotations

import ipaddress
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from shardkv.raftlog.net.access import redact_tokens

Address = tuple[str, int]


class CannotListen(OSError):
    """A port cannot be opened. The message names it."""


def parse_address(text: str) -> Address:
    """Split `host:port` or `[IPv6]:port`. Raises `ValueError`, which says what is wrong."""
    host, _, port = text.rpartition(":")
    text = redact_tokens(text)  # for the errors: it may be a URL with a password
    if host.startswith("[") and host.endswith("]"):
        host = host[1:-1]
    elif ":" in host:
        raise ValueError(f"{text!r:.80} is ambiguous: write an IPv6 address as [address]:port")
    # Without a colon, the host is empty too. No host has spaces or control characters, and it is shown in messages.
    if not host or not host.isprintable() or " " in host:
        raise ValueError(f"{text!r:.80} is not host:port")
    # `int` alone would accept signs, spaces and other scripts' digits, and has an error of its own for very long
    # numbers.
    is_short_number = port.isascii() and port.isdecimal() and len(port) <= 5
    if not (is_short_number and 1 <= int(port) <= 65535):
        raise ValueError(f"{text!r:.80}: the port must be a number in 1..65535")
    return host, int(port)


def address_text(address: Address) -> str:
    """Write an address as `parse_address` reads it."""
    host, port = address
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def parse_address_list(given: object) -> tuple[str, ...]:
    """Parse and normalize user-supplied addresses: a comma-separated string, or a list of such strings. Spaces around
    an address and a trailing comma are ignored. Raises `ValueError` if an address is invalid or there is none."""
    texts = list(given) if isinstance(given, Iterable) and not isinstance(given, str | Mapping) else [given]
    found: list[str] = []
    for text in texts:
        if not isinstance(text, str):
            raise ValueError(f"{text!r:.80} is not host:port")
        found += [address_text(parse_address(part.strip())) for part in text.strip().removesuffix(",").split(",")]
    if not found:
        raise ValueError("there must be at least one host:port")
    return tuple(found)


def loopback_text(socket_address: Sequence[Any]) -> str:
    """Return a socket's address as text that is the same at both ends of a connection; "" unless it is on loopback."""
    ip = ipaddress.ip_address(socket_address[0].partition("%")[0])
    if isinstance(ip, ipaddress.IPv6Address) and ip.ipv4_mapped is not None:
        ip = ip.ipv4_mapped
    return address_text((str(ip), socket_address[1])) if ip.is_loopback else ""


def is_loopback(host: str) -> bool:
    """Return whether `host` can be reached only from this machine. False for all names except localhost."""
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"
