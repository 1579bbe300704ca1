"""Remembers the names of the grid's machines, including those that are offline.

An admin must be able to revoke a machine by name while it is switched off, as a stolen laptop
usually is. The roster (the grid's shared list of admissions and revocations) has the name that each
invited machine used when it joined. But a machine may have changed its name since. A machine that
needed no invite, such as the grid's founder, may be missing from the roster. Each peer therefore
also saves the name and the certificate chain of every machine that it connects to. All peers do
this, because any of them may become an admin later.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from typing import TYPE_CHECKING, Final

import trio

from dht.core import lineage
from dht.core.bounded import BoundedTable
from dht.core.identity import PeerId, peer_id
from dht.core.membership import Chain, Membership
from dht.core.roster import Roster
from dht.core.statements import NAME_CHARS_MAX
from grid.ipc.control_client import ControlError
from grid.peer.asking import for_each
from grid.peer.home import Home
from grid.peer.members.membership import ROLE_NAMES
from grid.protocol import codec
from grid.replication import aside
from grid.storage.disk import write_file
from grid.transport.errors import TransportError

if TYPE_CHECKING:
    from dht.node import Contact, Node
    from grid.transport.hello import Hello
    from grid.transport.mesh import Mesh

MET_MAX: Final = 2_048
"""The number of machines that are remembered, at about 500 bytes each. The machine that was seen
least recently is dropped first.
"""
SAVE_S: Final = 10.0
"""The delay before changes are saved. It batches the writes, since a job's leader may connect to
hundreds of machines at once.
"""
MEET_S: Final = 5.0
"""The time limit for connecting to all running machines. It is short because a user is waiting."""


class Directory:
    """The names and certificate chains of the machines that this peer knows."""

    def __init__(self, home: Home, name: str, membership: Membership, roster: Roster) -> None:
        self._home = home
        self._unsaved = trio.Event()
        self._name = name
        self._membership = membership
        self.roster = roster
        saved = aside.read(
            home.path, home.machines, lambda data: codec.decode(data, list[tuple[str, Chain]])
        )
        self._met = BoundedTable[bytes, tuple[str, Chain]](MET_MAX)
        self._met.update((chain[-1].key, (name, chain)) for name, chain in saved or ())

    def met(self, hello: Hello) -> None:
        """Record the name and the chain that a machine has presented on a connection."""
        old_entry = self._met.get(hello.public)
        if self._met.renew(hello.public, (hello.name[:NAME_CHARS_MAX], hello.chain)) != old_entry:
            self._unsaved.set()

    async def run(self) -> None:
        """Save the directory to disk whenever it has changed, until cancelled."""
        while True:
            await self._unsaved.wait()
            try:
                await trio.sleep(SAVE_S)
            finally:
                self._unsaved = trio.Event()
                # A slow fsync on the peer's own thread would hold up its heartbeats.
                with suppress(OSError), trio.CancelScope(shield=True):
                    if self._home.joined:
                        data = codec.encode(list(self._met.values()))
                        await trio.to_thread.run_sync(write_file, self._home.machines, data)

    async def meet_all(self, node: Node, mesh: Mesh) -> None:
        """Connect to the running machines that are not in the directory yet, and record them."""

        async def meet(contact: Contact) -> None:
            with suppress(TransportError):
                await mesh.connect(contact.id, [contact.address])
            if (hello := mesh.hello(contact.id)) is not None:
                self.met(hello)

        with trio.move_on_after(MEET_S):
            contacts = (await node.crawl())[:MET_MAX]
            await for_each(meet, [each for each in contacts if each.key not in self._met])

    def machines(self) -> dict[bytes, lineage.Machine]:
        """Return all known machines by public key, including this machine and revoked machines."""
        return lineage.machines(
            self.roster, [*self._met.values(), (self._name, self._membership.chain)]
        )

    def count_members(self) -> int:
        """Return the number of known machines that are not revoked."""
        return sum(not self.is_out(machine) for machine in self.machines().values())

    def roles(self) -> dict[PeerId, str]:
        """Return the role of each machine with a known certificate. The roles have the names that
        `grid invite --role` accepts.
        """
        return {
            peer_id(key): ROLE_NAMES.get(machine.chains[-1][-1].roles, "")
            for key, machine in self.machines().items()
            if machine.chains
        }

    def is_out(self, machine: lineage.Machine) -> bool:
        """Return whether all of a machine's certificate chains are revoked."""
        return all(map(self.roster.amendments.is_revoked, machine.chains))

    def resolve(self, known: Mapping[bytes, lineage.Machine], text: str) -> bytes:
        """Return the key of the machine whose name is `text`, or whose id starts with `text`.

        Machines choose their own names, so a machine could take another machine's id as its name. A
        full id therefore takes precedence over names. Raises ControlError if `text` matches no
        machine, or several machines that are still members.
        """
        ids = {key: peer_id(key).hex() for key in known}
        matches = [key for key in known if ids[key] == text]
        matches = matches or [
            key
            for key in known
            if known[key].name == text or (len(text) >= 4 and ids[key].startswith(text))
        ]
        matches = [key for key in matches if not self.is_out(known[key])] or matches[-1:]
        if not matches:
            hint = "give its name, or at least four digits of its id; see: grid status"
            raise ControlError("unknown-peer", f"no machine {text!r} is known here", hint)
        if len(matches) > 1:
            hint = f"give one of their ids: {', '.join(ids[key] for key in matches[:8])}"
            raise ControlError("ambiguous", f"{len(matches)} machines are called {text!r}", hint)
        return matches[0]
