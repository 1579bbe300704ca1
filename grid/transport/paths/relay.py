"""Circuits, in which a relay copies bytes between two members that can't dial each other.

If A and B can both reach a third member R, each gets one more TCP connection with R, called a
*leg*. The two legs form a *circuit*. R's *neighbours* are the members connected directly to it.

`Relay` is the relay's side. `open_leg` is used by all three members, since a leg is dialled by
whichever end also dialled their control connection. That direction is known to work. The other end
waits for the leg in a `Meeting`, and recognizes it by a random ticket (see `tickets.py`).

- A relay serves only members, and connects them only to its own neighbours, which they name by id.
  Nobody can make it connect to an address of their choice.
- The bytes are encrypted from end to end. A relay learns who talks to whom, when and how much.
- A circuit holds at most `CHUNK_BYTES` in each direction. If the receiver is slow, the relay stops
  reading, and TCP slows down the sender.
- The number of circuits is limited, in total and for each member that asks. So is the rate of new
  circuits from one member to another.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass, field
from typing import Final
from weakref import WeakValueDictionary

import trio
from trio.abc import HalfCloseableStream

from dht.core.identity import PeerId, short_id
from dht.core.rates import Buckets
from dht.supervision import Nursery
from grid.protocol import codec
from grid.transport.channel import SecureChannel, Way
from grid.transport.dialling import Dialler
from grid.transport.errors import RemoteError, TransportError
from grid.transport.frames import PATH_REQUEST
from grid.transport.hello import TICKET, Hello
from grid.transport.limits import CONNECT_S
from grid.transport.link import Link
from grid.transport.paths.messages import IncomingCircuit
from grid.transport.paths.tickets import Meeting, Tickets

log = logging.getLogger(__name__)

CIRCUITS_MAX: Final = 1_024
"""The maximum number of circuits through one relay. Each takes two file descriptors."""
CIRCUITS_OF_MEMBER_MAX: Final = 256
"""The maximum number of circuits that one member has asked for. It needs up to two for each other
machine: one for messages, and one for blobs.
"""
CIRCUITS_OF_PAIR: Final = (2.0, 16)
"""The limit on new circuits from one member to another, as (per second, burst size). A target can't
tell who asked for a circuit, and counts it against the relay. Without this limit, one member could
use up the relay's allowance there, and shut out all others.
"""
CHUNK_BYTES: Final = 128 << 10
SILENT_S: Final = 30.0
"""A circuit is closed after this long without a byte. A healthy one carries a ping every 2 s, which
also keeps its mappings alive in NATs.
"""
TURN_S: Final = 0.01
CHUNK_BYTES_MIN: Final = 256
"""Under a rate limit, a chunk takes about `TURN_S` of the allowance, but is not smaller than
`CHUNK_BYTES_MIN`. A heartbeat waits for about one chunk of each busy circuit.
"""
_BROKEN: Final = (trio.BrokenResourceError, trio.ClosedResourceError)


async def open_leg(dialler: Dialler, link: Link, meeting: Meeting) -> SecureChannel:
    """Return one more connection to the neighbour at `link`, which must call this function too.

    The caller must set a timeout. Raises OSError or HandshakeError.
    """
    path = link.channel.path
    # `DIALLED` means that this side dialled the control connection.
    if path.way is Way.DIALLED:
        return await dialler.open(path.address, TICKET, meeting.peer, ticket=meeting.ticket)
    return await meeting.take()


class Bandwidth:
    """A rate limit that members share equally, however many circuits each of them uses.

    A sender first queues behind its own other circuits, and then behind the other members. Both
    queues are served in order, so members take turns, and so do one member's circuits.
    """

    def __init__(self, bytes_per_s: float) -> None:
        turn_bytes = max(CHUNK_BYTES_MIN, bytes_per_s * TURN_S)
        self.chunk_bytes = int(min(CHUNK_BYTES, turn_bytes))
        self._bytes_per_s = bytes_per_s
        self._free_at_s = -math.inf
        self._members: WeakValueDictionary[PeerId, trio.StrictFIFOLock] = WeakValueDictionary()
        self._turns = trio.StrictFIFOLock()

    async def spend(self, member: PeerId, size: int) -> None:
        """Wait until `member` may send `size` bytes."""
        if self._bytes_per_s == math.inf:
            return
        async with self._members.setdefault(member, trio.StrictFIFOLock()), self._turns:
            # Allowance from the last turn still counts, or late timers would lower the rate.
            start_s = max(self._free_at_s, trio.current_time() - TURN_S)
            self._free_at_s = start_s + size / self._bytes_per_s
            await trio.sleep_until(self._free_at_s)


@dataclass(eq=False)
class _Circuit:
    caller: Hello
    target: Hello
    scope: trio.CancelScope = field(default_factory=trio.CancelScope)


class Relay:
    """The circuits that run through this peer."""

    def __init__(self, dialler: Dialler, tickets: Tickets, bytes_per_s: float) -> None:
        self.relayed_bytes = 0
        self._dialler = dialler
        self._tickets = tickets
        self._bandwidth = Bandwidth(bytes_per_s)
        self._circuits: dict[_Circuit, None] = {}
        self._pairs = Buckets(*CIRCUITS_OF_PAIR)

    def __len__(self) -> int:
        return len(self._circuits)

    def members(self) -> list[PeerId]:
        """Return the members at the ends of the circuits."""
        ends = (end.id for circuit in self._circuits for end in (circuit.caller, circuit.target))
        return list(dict.fromkeys(ends))

    def open(self, nursery: Nursery, caller: Link, target: Link, ticket: bytes) -> None:
        """Start a circuit between two neighbours. Raises RemoteError if there is no room."""
        circuit = _Circuit(caller.channel.hello, target.channel.hello)
        caller_circuits = sum(
            each.caller.public == circuit.caller.public for each in self._circuits
        )
        is_full = caller_circuits >= CIRCUITS_OF_MEMBER_MAX or len(self._circuits) >= CIRCUITS_MAX
        pair = caller.channel.peer, target.channel.peer
        if is_full or not self._pairs.allows(pair, trio.current_time()):
            raise RemoteError("busy", "the relay carries too many connections: try again later")
        caller_meeting = self._tickets.expect(caller.channel.peer, ticket)
        self._circuits[circuit] = None
        nursery.start_soon(self._run, circuit, caller, target, caller_meeting)

    def close_unless(self, is_member: Callable[[Hello], bool]) -> None:
        """Close the circuits of machines that are no longer members."""
        for circuit in self._circuits:
            if not (is_member(circuit.caller) and is_member(circuit.target)):
                circuit.scope.cancel()

    async def _run(
        self, circuit: _Circuit, caller: Link, target: Link, caller_meeting: Meeting
    ) -> None:
        """Open both legs, and copy bytes between them until the circuit closes or falls silent."""
        try:
            async with AsyncExitStack() as legs:
                # The caller's leg comes first, so that only a caller that has paid for a handshake
                # makes the target pay for one. Closing that leg also tells it of a failure.
                with trio.fail_after(2 * CONNECT_S):
                    async with caller_meeting:
                        caller_channel = await open_leg(self._dialler, caller, caller_meeting)
                        # `unwrap` gives the plain stream below the channel. The two members run
                        # their own handshake and encryption through it.
                        caller_leg = caller_channel.unwrap()
                        legs.push_async_callback(trio.aclose_forcefully, caller_leg)
                    async with self._tickets.expect(
                        target.channel.peer, caller_meeting.ticket
                    ) as target_meeting:
                        await target.request(
                            codec.encode(IncomingCircuit(target_meeting.ticket)), PATH_REQUEST
                        )
                        target_channel = await open_leg(self._dialler, target, target_meeting)
                        target_leg = target_channel.unwrap()
                        legs.push_async_callback(trio.aclose_forcefully, target_leg)
                with circuit.scope as scope:
                    scope.deadline = trio.current_time() + SILENT_S
                    async with trio.open_nursery() as nursery:
                        nursery.start_soon(
                            self._copy, caller_leg, target_leg, caller_meeting.peer, scope
                        )
                        nursery.start_soon(
                            self._copy, target_leg, caller_leg, target_meeting.peer, scope
                        )
        except (OSError, TransportError, trio.TooSlowError) as error:
            log.debug("no circuit to %s: %r", short_id(target.channel.peer), error)
        finally:
            del self._circuits[circuit]

    async def _copy(
        self,
        source: HalfCloseableStream,
        sink: HalfCloseableStream,
        sender: PeerId,
        scope: trio.CancelScope,
    ) -> None:
        """Copy one direction of a circuit until it ends.

        The other direction goes on, because it may still hold the last bytes of a side that has
        closed. The end of the stream makes the remaining side close too.
        """
        with suppress(*_BROKEN):
            while data := await source.receive_some(self._bandwidth.chunk_bytes):
                await self._bandwidth.spend(sender, len(data))
                await sink.send_all(data)
                self.relayed_bytes += len(data)
                scope.deadline = trio.current_time() + SILENT_S
        with suppress(*_BROKEN):
            await sink.send_eof()
