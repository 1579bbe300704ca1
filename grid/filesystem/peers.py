"""Sends the requests of the grid's shared file system to peers, and surveys their status.

A peer is the daemon on one machine. The other parts of the file system use this module to talk to
peers. A request to the local peer is handled by a direct call behind the same interface, so callers
need no special case for it.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final, TypeVar

import trio

from dht.core.identity import PeerId
from grid.filesystem.messages import Request, Standing, Status, Survey
from grid.protocol import codec, messages
from grid.protocol.errors import PeerError
from grid.replication.replica import boot_time_s
from grid.transport.errors import TransportError

if TYPE_CHECKING:
    from grid.transport.mesh import Mesh

T = TypeVar("T")

ANSWER_S: Final = 30.0
"""The default timeout of a request, which is long because the answer may wait for a disk. A request
to a dead peer fails sooner, when its connection is closed.
"""
SURVEY_S: Final = 5.0
"""The timeout of a status request. The answer comes from memory, but the machine may be very
busy.
"""
RECENT_S: Final = 1.0
"""The time for which `Peers.recent` reuses a survey, so that many small writes can share one."""
AT_ONCE: Final = 32
"""The default number of requests that `each` runs concurrently."""


class NoAnswer(PeerError):
    """The peer is unreachable, or it cannot serve the request (if its disk has failed, say)."""


class Peers:
    """The peers that this peer can ask about files, including itself."""

    answer: Callable[[PeerId, Request], Awaitable[Any]]
    """The handler for requests to the local peer. `FileNode` sets it."""

    def __init__(
        self,
        mesh: Mesh,
        contacts: Callable[[], Iterable[PeerId]],
        may_submit: Callable[[PeerId], bool],
    ) -> None:
        self.me = mesh.id
        self.mesh = mesh
        self.may_submit = may_submit
        """A function that takes a peer's id, and returns whether that peer is allowed to submit
        jobs. It can answer for the local peer and for connected peers.
        """
        self._last: tuple[float, list[PeerId], dict[PeerId, Status]] = -RECENT_S, [], {}
        self._contacts = contacts
        self._silent: dict[PeerId, float] = {}

    async def ask(
        self, peer: PeerId, request: Request, kind: Any = None, timeout_s: float = ANSWER_S
    ) -> Any:
        """Send `request` to `peer`, and return its answer decoded as the type `kind`.

        Raises NoAnswer on a timeout, a connection error or a malformed answer.
        """
        try:
            if peer == self.me:
                await trio.lowlevel.checkpoint()
                return await self.answer(peer, request)
            data = await self.mesh.request(
                peer, messages.encode(messages.Files(codec.encode(request))), timeout_s
            )
            return codec.decode(codec.decode(data, messages.Files).data, kind)
        except (TransportError, trio.TooSlowError, codec.CodecError) as error:
            raise NoAnswer(str(error) or "the peer did not answer in time") from error

    async def survey(self, standing: Standing | None = None) -> dict[PeerId, Status]:
        """Ask all reachable peers for their status, and return the answers sorted by peer id.

        The local peer is included.

        The caller passes `standing` if it leads the Raft group that replicates the list of files.
        `standing` describes that group. `standing` is sent with each request, so the surveyed peers
        learn who leads.
        """
        found: dict[PeerId, Status] = {}
        now_s, connected = boot_time_s(), self.mesh.connected()
        # A machine that is switched off stays among the known contacts for a while. A peer that
        # failed to answer is therefore skipped for some time, so that it does not delay every
        # survey.
        self._silent = {peer: until_s for peer, until_s in self._silent.items() if until_s > now_s}

        async def ask(peer: PeerId) -> None:
            try:
                found[peer] = await self.ask(peer, Survey(standing), Status, SURVEY_S)
            except NoAnswer:
                self._silent[peer] = now_s + 4 * SURVEY_S

        await each(sorted(self.reachable()), ask)
        self._last = now_s, connected, dict(sorted(found.items()))
        return self._last[2]

    async def recent(self) -> dict[PeerId, Status]:
        """Return the last survey, or run a new one if it is old or the connections changed."""
        at_s, connected, found = self._last
        return (
            found
            if boot_time_s() - at_s < RECENT_S and connected == self.mesh.connected()
            else await self.survey()
        )

    def reachable(self) -> set[PeerId]:
        """Return the peers that are likely to answer, without contacting them."""
        return {
            self.me,
            *self.mesh.connected(),
            *(peer for peer in self._contacts() if peer not in self._silent),
        }


async def each(
    items: Iterable[T], act: Callable[[T], Awaitable[object]], at_once: int = AT_ONCE
) -> None:
    """Call `act` on all `items`, up to `at_once` at a time, and ignore NoAnswer errors."""
    listed = list(items)
    left = iter(listed)

    async def work() -> None:
        for item in left:
            with suppress(NoAnswer):
                await act(item)

    async with trio.open_nursery() as nursery:
        for _ in range(min(at_once, len(listed))):
            nursery.start_soon(work)
