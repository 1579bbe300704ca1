"""The types of the callbacks that many parts of a peer get through their constructors."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable
from typing import TypeAlias

from dht.core.identity import PeerId

Clock: TypeAlias = Callable[[], float]
"""Returns the current time in seconds. Simulations pass a clock of their own."""
Entropy: TypeAlias = Callable[[int], bytes]
"""Returns the given number of unpredictable bytes, as `os.urandom` does."""
NameOf: TypeAlias = Callable[[PeerId], str]
"""Returns a machine's name, for a message to the user."""
NamesOf: TypeAlias = Callable[[Iterable[PeerId]], str]
"""Returns the names of several machines as one phrase, for a message to the user."""
ListPeers: TypeAlias = Callable[[], Iterable[PeerId]]
"""Returns the current members of a set of peers that changes, such as the connected ones."""
PeerPredicate: TypeAlias = Callable[[PeerId], bool]
SendNote: TypeAlias = Callable[[str], Awaitable[None]]
"""Shows a remark to the user who waits for a command."""
