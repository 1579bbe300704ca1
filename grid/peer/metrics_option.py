"""Checks the value of `grid join --metrics`, and describes the endpoint to the user.

An address that can't be used is an error only for the command on which it was typed. A peer that
merely remembers the address joins its grid anyway, and keeps trying to open the port.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from dht.address import Address, parse_address_option
from grid.ipc.answers.machines import Check
from grid.ipc.answers.status import Metrics
from grid.peer.home import ConfigError

if TYPE_CHECKING:
    from dht.network import Listener, Network

OFF: Final = "off"


def parse_metrics(text: str) -> Address:
    """Return (host, port) of a value other than `OFF`. Raises ConfigError."""
    address = parse_address_option(text, default_port=-1)
    if address is None or address[1] < 0:
        hint = "write HOST:PORT, such as 127.0.0.1:9743 or [::1]:9743, or off"
        raise ConfigError("usage", f"--metrics {text!r} is not an address with a port", hint)
    return address


async def open_listener(text: str, network: Network) -> Listener:
    """Listen at the address in `text`. Raises ConfigError."""
    try:
        return await network.listen_stream(parse_metrics(text))
    # A host name that IDNA can't encode raises UnicodeError.
    except (OSError, UnicodeError) as error:
        why = getattr(error, "strerror", None) or error
        hint = "choose another address with --metrics HOST:PORT (port 0 picks any free port)"
        raise ConfigError("port-taken", f"can't serve metrics at {text}: {why}", hint) from None


def metrics_note(status: Metrics) -> str:
    """Return a sentence for the user who has started the peer, or "" if the option is off."""
    if status.problem:
        return f"This peer {status.problem}. It keeps trying. See: grid doctor"
    return status.address and f"Metrics are at {_url(status)}, without authentication."


def metrics_checks(status: Metrics) -> list[Check]:
    """Return the line of `grid doctor`, or no line if the option is off."""
    if status.problem:
        hint = "the peer keeps trying; to change it: grid set --metrics HOST:PORT|off"
        return [Check("metrics", None, status.problem, hint)]
    return [Check("metrics", ok=True, text=_url(status))] if status.address else []


def _url(status: Metrics) -> str:
    return f"http://{status.address}/metrics"
