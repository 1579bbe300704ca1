"""The peer's handler for `grid admit`, which dials a machine that waits to join.

Such a machine could not dial this one, and probably never can. If the connection between the two
breaks, because either is restarted, only this side can restore it. The machine's address is
therefore saved, and dialled whenever the grid has lost sight of the machine.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from dht.address import Address, format_address
from dht.core.identity import peer_id
from dht.core.membership import Membership, Role
from dht.ticks import next_tick
from grid.ipc.answers.members import Newcomer
from grid.ipc.control_client import ControlError
from grid.peer.home import Home, parse_remote
from grid.protocol import codec
from grid.replication import aside
from grid.storage.disk import write_file
from grid.transport.errors import JoinError
from grid.transport.join import admitting

if TYPE_CHECKING:
    from dht.network import Network
    from dht.node import Node
    from grid.peer.control import Call
    from grid.peer.wiring import Wiring
    from grid.transport.mesh import Mesh

REMEMBERED_MAX: Final = 16
"""The number of admitted machines that are remembered. The earliest are dropped first, and can be
found through the later ones.
"""
CHECK_S: Final = 1.0
WAIT_HINT: Final = (
    "on the new machine, type: grid join -d --wait - <<<INVITE, and then here the line that it "
    "prints. If neither machine can dial the other, open that TCP port on one of them"
)


@dataclass
class Newcomers:
    """The machines that this peer has admitted by dialling them."""

    home: Home
    membership: Membership
    network: Network
    node: Node
    mesh: Mesh

    def __post_init__(self) -> None:
        # A file that can't be decoded is moved aside, and the list starts empty.
        saved = aside.read(
            self.home.path,
            self.home.admitted,
            lambda data: codec.decode(data, list[tuple[codec.Bytes32, Address]]),
        )
        self._addresses: dict[bytes, Address] = dict(saved or ())
        """The address of each machine by its public key, in the order of admission."""

    def declare(self, wiring: Wiring) -> None:
        """Handle `grid admit`, and keep in touch with the admitted machines."""
        wiring.methods(self.admit)
        wiring.task(self.run)

    async def admit(self, call: Call) -> Newcomer:
        """Admit the machine that waits at the parameter "address", and connect to its peer.

        The event "note" reports progress. Raises ControlError.
        """
        address = parse_remote(str(call.params["address"]))
        where = format_address(address)
        if not self.membership.roles & Role.INVITE:
            raise ControlError(
                "refused",
                "this machine may not admit other machines",
                "run this command on the machine that made the invite",
            )
        await call.note(f"Dialling {where}")
        try:
            hello = await admitting.admit(self.mesh, self.network, address)
        except JoinError as error:
            hint = WAIT_HINT if error.code == "unreachable" else ""
            raise ControlError(error.code, error.text, hint) from None
        self._remember(hello.public, address)
        name = hello.claim.name if hello.claim is not None else hello.name
        if not await admitting.connect_when_started(self.mesh, hello, address):
            raise ControlError(
                "peer-failed",
                f"{name} was admitted, but its peer has not started at {where}",
                "read the error on that machine, and type there: grid join -d. "
                "This machine keeps dialling it",
            )
        # A machine that showed no certificate chain was not a member before.
        return Newcomer(hello.id.hex(), name, where, joined=not hello.chain)

    def _remember(self, key: bytes, address: Address) -> None:
        others = [
            (other_key, other_address)
            for other_key, other_address in self._addresses.items()
            if other_key != key and other_address != address
        ]
        self._addresses = dict([*others, (key, address)][-REMEMBERED_MAX:])
        with suppress(OSError):
            write_file(self.home.admitted, codec.encode(list(self._addresses.items())))

    async def run(self) -> None:
        """Keep dialling the admitted machines that are missing. The mesh spaces out the dials."""
        while True:
            if self._addresses:
                present = {contact.key for contact in self.node.contacts()}
                for key, address in self._addresses.items():
                    if key not in present and key not in self.membership.amendments.revoked:
                        self.mesh.connect_soon(peer_id(key), [address])
            await next_tick(CHECK_S)
