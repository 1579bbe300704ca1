"""Asking peers about files. This peer is asked as any other, so nothing above has two cases."""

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
"""For an answer that waits for disks. A peer that dies or falls silent is given up with its
connection.
"""
SURVEY_S: Final = 5.0
"""For an answer from memory, on a machine that is very busy."""
RECENT_S: Final = 1.0
"""Many small writes share one survey for so long."""
AT_ONCE: Final = 32
"""Peers that are asked at a time."""


class NoAnswer(PeerError):
    """The peer can't be reached, or isn't the one to ask any more."""


class Peers:
    """All peers that this one knows of. may_submit: whether this peer, or a connected one, has that
    role.
    """

    answer: Callable[[PeerId, Request], Awaitable[Any]]
    """This peer's own handler of requests."""

    def __init__(
        self,
        mesh: Mesh,
        contacts: Callable[[], Iterable[PeerId]],
        may_submit: Callable[[PeerId], bool],
    ) -> None:
        self.me = mesh.id
        self.mesh = mesh
        self.may_submit = may_submit
        self._last: tuple[float, list[PeerId], dict[PeerId, Status]] = -RECENT_S, [], {}
        self._contacts = contacts
        self._silent: dict[PeerId, float] = {}

    async def ask(
        self, peer: PeerId, request: Request, kind: Any = None, timeout_s: float = ANSWER_S
    ) -> Any:
        """Return a peer's answer, which is of this type. Raises NoAnswer."""
        try:
            if peer == self.me:
                await trio.lowlevel.checkpoint()
                return await self.answer(peer, request)
            data = await self.mesh.request(
                peer, messages.encode(messages.Files(codec.encode(request))), timeout_s
            )
            return codec.decode(codec.decode(data, messages.Files).data, kind)
        except (TransportError, trio.TooSlowError, codec.CodecError) as error:
            raise NoAnswer(str(error) or "no answer in time") from error

    async def survey(self, standing: Standing | None = None) -> dict[PeerId, Status]:
        """Return the status of each peer that answers, this one included, by id."""
        found: dict[PeerId, Status] = {}
        now_s, connected = boot_time_s(), self.mesh.connected()
        # The DHT takes a while to forget a machine that is off: not every survey shall wait for it.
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
        """Return the last survey if it is fresh and no connection has changed, else a new one."""
        at_s, connected, found = self._last
        return (
            found
            if boot_time_s() - at_s < RECENT_S and connected == self.mesh.connected()
            else await self.survey()
        )

    def reachable(self) -> set[PeerId]:
        """Return the peers that probably answer, without asking them."""
        return {
            self.me,
            *self.mesh.connected(),
            *(peer for peer in self._contacts() if peer not in self._silent),
        }


async def each(
    items: Iterable[T], act: Callable[[T], Awaitable[object]], at_once: int = AT_ONCE
) -> None:
    """Act on all items, several at a time. One that gets no answer is skipped."""
    listed = list(items)
    left = iter(listed)

    async def work() -> None:
        for item in left:
            with suppress(NoAnswer):
                await act(item)

    async with trio.open_nursery() as nursery:
        for _ in range(min(at_once, len(listed))):
            nursery.start_soon(work)
