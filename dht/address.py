"""Converts network addresses between `(host, port)` pairs and text such as "10.0.0.5:4743".

Text comes from two sources, and each has its own parser:

- `parse_address` reads an address from another peer or from an invite. The port is required, and
  must not be 0.
- `parse_address_option` reads the value of an option such as `--listen`. The user may leave out the
  host or the port. Port 0 lets the system choose.

Every `grid` command imports this module, so it must not import anything slow, such as trio.
"""

from __future__ import annotations

import re
from collections.abc import Callable

Address = tuple[str, int]
"""A host and a port. The host is an IP address if the pair was read from a socket."""

DEFAULT_PORT = 4743
PORT_MAX = 65_535
HOST_CHARS_MAX = 253
"""The length of the longest host name that DNS allows (RFC 1035)."""
UNSPECIFIED = ("", "0.0.0.0", "::", "*")
"""The hosts that mean "every interface". Another machine cannot connect to them."""


def format_address(address: Address) -> str:
    """Return "host:port", with brackets around an IPv6 host."""
    host, port = address
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def parse_address(text: str) -> Address | None:
    """Parse "HOST:PORT" or "[IPV6]:PORT" from a peer or an invite. Return None if it is invalid."""
    host, colon, port = text.rpartition(":")
    if not colon or not re.fullmatch(r"[0-9]{1,5}", port) or not 0 < int(port) <= PORT_MAX:
        return None
    if len(host) > HOST_CHARS_MAX or not host.isascii() or not host.isprintable() or " " in host:
        return None
    return host.removeprefix("[").removesuffix("]"), int(port)


def parse_address_option(text: str, default_port: int = DEFAULT_PORT) -> Address | None:
    """Parse "HOST:PORT", "[IPV6]:PORT", "HOST", "[IPV6]" or ":PORT" as a user typed it.

    The host defaults to "::", which means every IPv4 and IPv6 address. Return None if `text` is
    invalid.
    """
    text = text.strip()
    match = re.fullmatch(r"(?:\[([0-9a-fA-F:.%\w]+)\]|([^:\[\]\s/]*))(?::(\d{1,5}))?", text)
    if match is None or not text:
        return None
    port = int(match[3]) if match[3] else default_port
    if port > PORT_MAX:
        return None
    return match[1] or match[2] or "::", port


def hosts_served(host: str, own_hosts: Callable[[], list[str]]) -> list[str]:
    """Return the IP addresses at which a socket that listens on `host` is reached, best first.

    `own_hosts` returns all addresses of this machine. The result is never empty.
    """
    if host not in UNSPECIFIED:
        return [host]
    return [each for each in own_hosts() if host == "::" or ":" not in each] or ["127.0.0.1"]
