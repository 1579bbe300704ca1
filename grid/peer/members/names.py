"""The names by which messages to the user call the grid's machines.

Machines choose their own names, so a name is only for display and never decides anything.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import Final

from dht.core.identity import PeerId, peer_id, short_id
from dht.core.lineage import Machine
from dht.core.statements import NAME_CHARS_MAX
from grid.ipc.phrases import series

NAMES_MAX: Final = 4_096


class Names:
    """The names of the machines that this peer has seen, or has known since its start."""

    def __init__(
        self, me: PeerId, name: str, machines: Callable[[], Mapping[bytes, Machine]]
    ) -> None:
        """Start with this machine's `name`. `machines` returns all members by their public keys."""
        self._names = {me: name}
        self._machines = machines
        for key, machine in machines().items():
            self.remember(peer_id(key), machine.name)

    def remember(self, peer: PeerId, name: str) -> None:
        """Record the name of a machine, which need not be running."""
        if name and (peer in self._names or len(self._names) < NAMES_MAX):
            self._names[peer] = name[:NAME_CHARS_MAX]

    def name(self, peer: PeerId) -> str:
        """Return a machine's name, or the start of its id if the name is unknown."""
        return self._names.get(peer) or short_id(peer)

    def series(self, peers: Iterable[PeerId]) -> str:
        """Return the names of one or more machines as a phrase, such as "desk, lap and old"."""
        return series(map(self.name, peers))

    def look_up(self, peer: PeerId) -> str:
        """Like `name`, but search all members for a machine that this peer has not seen."""
        if name := self._names.get(peer):
            return name
        names = (each.name for key, each in self._machines().items() if peer_id(key) == peer)
        return next(names, "") or short_id(peer)
