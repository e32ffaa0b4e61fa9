"""Addresses: `host:port` as text, (host, port) as a value. IPv6 addresses have brackets in the text."""

from __future__ import annotations

import ipaddress

Address = tuple[str, int]


def parse_address(text: str) -> Address:
    """Split `host:port` or `[IPv6]:port`. Raises `ValueError`, which says what is wrong."""
    host, colon, port = text.rpartition(":")
    if host.startswith("[") and host.endswith("]"):
        host = host[1:-1]
    elif ":" in host:
        raise ValueError(f"{text!r:.80} is ambiguous: write an IPv6 address as [address]:port")
    if not colon or not host or not host.isprintable() or " " in host:
        raise ValueError(f"{text!r:.80} is not host:port")
    if not (port.isascii() and port.isdecimal() and len(port) <= 5 and 1 <= int(port) <= 65535):
        raise ValueError(f"{text!r:.80}: the port must be a number in 1..65535")
    return host, int(port)


def address_text(address: Address) -> str:
    """The inverse of `parse_address`."""
    host, port = address
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def is_loopback(host: str) -> bool:
    """Whether `host` can be reached only from this machine. False for all names except localhost."""
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"
