"""The member's side of `grid admit`: dialling a machine that waits to join.

The member opens the connection, and then serves it as if the newcomer had opened it. The newcomer
gets its certificate, closes its port, and starts its peer on the same port. It still can't dial the
member, so the member connects a second time, now to that peer.

A machine's *hello* is what it says about itself in the handshake, such as its key and name.
"""

from __future__ import annotations

from typing import Final

import trio

from dht.address import format_address
from dht.network import Address, Network
from grid.transport.dialling import connect_to
from grid.transport.errors import (
    BrokenOff,
    HandshakeError,
    HandshakeTimeout,
    Incompatible,
    JoinError,
    Refused,
    WrongGrid,
)
from grid.transport.hello import Code, Hello
from grid.transport.join.failures import describe
from grid.transport.mesh import Mesh

APPEAR_S: Final = 15.0
"""An address is retried for this long, because the user may have typed `grid admit` first."""
START_S: Final = 60.0
"""The time that an admitted machine gets to start its peer. It usually needs a second or two."""
PAUSE_S: Final = 0.25


async def admit(mesh: Mesh, network: Network, address: Address) -> Hello:
    """Admit the machine that waits at `address`, and return its hello. Raises JoinError.

    If a member's peer is running there instead, connect to it and return its hello, which has a
    certificate chain. The machine may have joined by itself in the meantime.
    """
    where = format_address(address)
    until_s = trio.current_time() + APPEAR_S
    while True:
        try:
            stream, path = await connect_to(network, address)
            return await mesh.admit(stream, path)
        except Refused as error:
            if error.code != Code.FULL or trio.current_time() >= until_s:
                text = f"the machine at {where} was not admitted: {error.text}"
                raise JoinError(error.code, text) from error
        except WrongGrid as error:
            text = (
                f"the machine at {where} waits with an invite to another grid: "
                "check the address, or give that machine an invite from this one (grid invite)"
            )
            raise JoinError("wrong-grid", text) from error
        except Incompatible as error:
            raise JoinError("version", f"the machine at {where} can't join: {error}") from error
        except (OSError, HandshakeError) as error:
            # A running peer waits for the other side to speak first, just as we did.
            if isinstance(error, (BrokenOff, HandshakeTimeout)) and (
                hello := await mesh.greet(address)
            ):
                return hello
            if trio.current_time() >= until_s:
                text = (
                    f"no machine waits to join there: {describe(address, error, network)}. "
                    "Check the address, and that grid join --wait is running on that machine"
                )
                raise JoinError("unreachable", text) from error
        await trio.sleep(PAUSE_S)


async def connect_when_started(mesh: Mesh, newcomer: Hello, address: Address) -> bool:
    """Connect to the peer of an admitted machine. Return False if it doesn't start in time."""
    with trio.move_on_after(START_S):
        while mesh.hello(newcomer.id) is None:
            await trio.sleep(PAUSE_S)
            await mesh.greet(address)
        return True
    return False
