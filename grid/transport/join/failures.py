"""Explains to the user why a machine could not reach another one in order to join.

The same failure has different causes at different addresses. Silence at an address on this
machine's own network suggests a firewall. Silence at a private address of another network means
only that the invite comes from elsewhere.
"""

from __future__ import annotations

import errno
import socket
from collections.abc import Sequence
from ipaddress import ip_address, ip_network
from typing import Final

from dht.address import format_address
from dht.network import Address, Network
from grid.platform.host import is_macos
from grid.transport.dialling import brief
from grid.transport.errors import (
    HandshakeError,
    Incompatible,
    JoinError,
    NotAMember,
    Refused,
    WrongGrid,
)

UNANSWERED: Final = ("unreachable", "wrong-grid")
"""The codes of a JoinError which mean that no member of the invite's grid answered."""
PRIVATE_NETWORKS: Final = tuple(
    map(ip_network, ("10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16", "100.64.0.0/10", "fc00::/7"))
)
"""The ranges of homes, offices, clouds and VPNs, which the internet doesn't route."""


def explain(errors: Sequence[tuple[Address, Exception]], network: Network) -> JoinError:
    """Return a JoinError for the most informative of the failures at these addresses.

    A member's refusal comes first, then an incompatible release, and last the lack of an answer.
    The refusal "unknown" ranks below an incompatible release. If the inviter runs one, the members
    that we can talk to have never heard of its invite, and would hide the real cause.
    """
    refusals = [error for _, error in errors if isinstance(error, Refused)]
    for refusal in refusals:
        if refusal.code != "unknown":
            return JoinError(refusal.code, refusal.text)
    for address, error in errors:
        if isinstance(error, Incompatible):
            where = format_address(address)
            return JoinError(
                "version", f"can't join the machine at {where}: {error}, then join again"
            )
    if refusals:
        return JoinError(refusals[0].code, refusals[0].text)
    for address, error in errors:
        if isinstance(error, NotAMember):
            where = format_address(address)
            return JoinError(
                "refused",
                f"the peer at {where} did not admit this machine: {error}. "
                "Give another member's address with --via, or ask for a new invite",
            )
    if not errors:
        return JoinError("unreachable", "this invite names no address")
    is_foreign = all(isinstance(error, WrongGrid) for _, error in errors)
    causes = "; ".join(describe(address, error, network) for address, error in errors)
    return JoinError(
        "wrong-grid" if is_foreign else "unreachable", f"no peer of the grid answers: {causes}"
    )


def describe(address: Address, error: Exception, network: Network) -> str:
    """Return a clause that names `address`, and says what went wrong there and why that may be."""
    return f"{format_address(address)} {_cause(address[0], error, network)}"


def _cause(host: str, error: Exception, network: Network) -> str:
    try:
        ip = ip_address(host)
    except ValueError:
        ip = None
    is_private = ip is not None and any(ip in each for each in PRIVATE_NETWORKS)
    address_note = " (another network may use the same private address)" if is_private else ""
    if host in network.own_hosts() or (ip is not None and ip.is_loopback):
        return f"is an address of this machine itself, and {_symptom(error)}{address_note}"
    if isinstance(error, HandshakeError):
        return _symptom(error) + address_note
    error_number = _first_attempt_error(error).errno if isinstance(error, OSError) else None
    if error_number == errno.ECONNREFUSED:
        return f"{_symptom(error)} (no peer runs on that port, or a firewall rejects it)"
    if is_private and not network.is_near(host):
        return "is a private address of another network"
    if ":" in host and error_number in (errno.ENETUNREACH, errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT):
        return "is an IPv6 address, and this machine has no IPv6 route to it"
    if isinstance(error, TimeoutError) or error_number == errno.EHOSTUNREACH:
        if not network.is_near(host):
            return "is silent (the machine is off, or a router or firewall lets nothing in)"
        if error_number == errno.EHOSTUNREACH and is_macos():
            return (
                "can't be reached (the machine is off, or this Mac's Local Network Privacy blocks "
                "it: allow your terminal in System Settings > Privacy & Security > Local Network)"
            )
        elsewhere = ", or it is on another network with the same addresses" if is_private else ""
        return f"is silent (the machine is off, or its firewall lets nothing in{elsewhere})"
    return _symptom(error)


def _symptom(error: Exception) -> str:
    if isinstance(error, WrongGrid):
        return "belongs to another grid"
    if isinstance(error, HandshakeError):
        return "answers, but not as a peer does"
    if isinstance(error, socket.gaierror):
        return "has a host name that can't be resolved"
    if isinstance(error, OSError) and _first_attempt_error(error).errno == errno.ECONNREFUSED:
        return "refuses the connection"
    return f"can't be reached ({brief(error)})"


def _first_attempt_error(error: OSError) -> OSError:
    """Return the error of the first attempt, which trio wraps in one without a number."""
    cause = error.__cause__
    if isinstance(cause, BaseExceptionGroup):
        cause = cause.exceptions[0]
    return cause if error.errno is None and isinstance(cause, OSError) else error
