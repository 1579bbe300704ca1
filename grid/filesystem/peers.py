"""Sends the requests of the grid's shared file system to peers, and surveys their status.

The other parts of the file system use this module to talk to peers. A request to the local peer is
handled by a direct call behind the same interface, so callers need no special case for it.

A member that doesn't answer is either switched off, or *cut off*: it is known to be running, but
the network has no path to it from here. The files of a machine that is cut off are not lost, so
errors must tell the two cases apart.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Iterable
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final, Protocol, TypeVar

import trio

from dht.core.callbacks import ListPeers, PeerPredicate
from dht.core.identity import PeerId
from grid.filesystem.messages import Request, Standing, Status, Statuses, Survey
from grid.ipc.phrases import series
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
"""The timeout of a status request. The answer comes from memory, but the machine may be busy."""
RECENT_S: Final = 1.0
"""The time for which `Peers.recent` reuses a survey, so that many small writes can share one."""
AT_ONCE: Final = 32
"""The default number of requests that `each` runs concurrently."""
NAMED_MAX: Final = 3
"""The number of machines that an error names. Further ones are only counted."""


class NoAnswer(PeerError):
    """The peer is unreachable, or it cannot serve the request (if its disk has failed, say)."""


class Members(Protocol):
    """This peer's knowledge of the grid's members."""

    def all(self) -> Collection[PeerId]:
        """Return the members that this peer has heard of, including those that are switched off."""

    def revoked(self) -> Collection[PeerId]:
        """Return the machines that were thrown out of the grid."""

    def creator(self) -> PeerId | None:
        """Return the machine that created the grid. All other members have joined it."""

    def name(self, peer: PeerId) -> str:
        """Return a machine's name for a message to the user."""

    def beyond(self) -> dict[PeerId, list[PeerId]]:
        """Return the members that this peer's neighbours are connected to, each with those
        neighbours.
        """

    def cut_off(self) -> dict[PeerId, str]:
        """Return the members that are running but can't be reached, each with the reason."""

    async def test(self) -> None:
        """Bring `cut_off` up to date, which may take several seconds."""


class Peers:
    """The peers that this peer can ask about files, including itself."""

    answer: Callable[[PeerId, Request], Awaitable[Any]]
    """The handler for requests to the local peer. `FileNode` sets it."""

    def __init__(
        self,
        mesh: Mesh,
        contacts: ListPeers,
        may_submit: PeerPredicate,
        members: Members,
    ) -> None:
        self.me = mesh.id
        self.mesh = mesh
        self.may_submit = may_submit
        """A function that takes a peer's id, and returns whether that peer is allowed to submit
        jobs. It can answer for the local peer and for connected peers.
        """
        self.members = members
        self._last: tuple[float, list[PeerId], Statuses] = -RECENT_S, [], {}
        """The last survey's start time, the peers that were connected then, and the answers."""
        self._contacts = contacts
        self._silent: dict[PeerId, float] = {}
        """The peers that failed to answer, each with the time until which it is not dialled."""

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

    async def survey(self, standing: Standing | None = None, *, founding: bool = False) -> Statuses:
        """Ask all reachable peers for their status, and return the answers sorted by peer id.

        The local peer is included.

        The caller passes `standing` if it leads the Raft group that replicates the list of files.
        `standing` describes that group. `standing` is sent with each request, so the surveyed peers
        learn who leads. `founding` says that the caller is about to create that list. The peers
        then report for a while that the grid has files, so that nobody creates a second list.
        """
        statuses: Statuses = {}
        now_s = boot_time_s()
        connected = self.mesh.connected()
        # A machine that is switched off stays among the known contacts for a while. A peer that
        # failed to answer is therefore skipped for some time, so that it does not delay every
        # survey.
        self._silent = {peer: until_s for peer, until_s in self._silent.items() if until_s > now_s}

        async def ask(peer: PeerId) -> None:
            try:
                statuses[peer] = await self.ask(peer, Survey(standing, founding), Status, SURVEY_S)
            except NoAnswer:
                self._silent[peer] = now_s + 4 * SURVEY_S

        await each(sorted(self.reachable()), ask)
        sorted_statuses = dict(sorted(statuses.items()))
        self._last = now_s, connected, sorted_statuses
        return sorted_statuses

    async def recent(self) -> Statuses:
        """Return the last survey, or run a new one if it is old or the connections changed."""
        surveyed_s, connected, statuses = self._last
        return (
            statuses
            if boot_time_s() - surveyed_s < RECENT_S and connected == self.mesh.connected()
            else await self.survey()
        )

    def reachable(self) -> set[PeerId]:
        """Return the peers that are likely to answer, without contacting them."""
        skipped_peers = {*self._silent, *self.members.cut_off()}
        return {
            self.me,
            *self.mesh.connected(),
            *(peer for peer in self._contacts() if peer not in skipped_peers),
        }

    def cut_off(self) -> dict[PeerId, str]:
        """Return the members that are running but can't be reached, each with the reason."""
        # A survey may give up on a member before `members.test` has found it to be cut off. So a
        # silent member counts too if a neighbour is connected to it and we are not (no `hello`).
        beyond = self.members.beyond() if self._silent else {}
        silent = {
            peer: "it does not answer this machine, although other machines are connected to it"
            for peer in self._silent
            if peer in beyond and self.mesh.hello(peer) is None
        }
        why = "its release of peergrid is incompatible with this machine's"
        return silent | self.members.cut_off() | dict.fromkeys(self.mesh.incompatible(), why)

    def names(self, peers: Iterable[PeerId]) -> str:
        """Return the names of some machines as a phrase, such as "desk, lap and old"."""
        return series(sorted(map(self.members.name, peers)), NAMED_MAX)

    def explain(self, otherwise: str, among: Collection[PeerId] | None = None) -> str:
        """Return the end of an error's text, which says who doesn't answer and what to do.

        Only the machines `among` matter, or all members if that is None. The advice `otherwise` is
        given only if none of them is known to be running.
        """
        cut_off = {p: why for p, why in self.cut_off().items() if among is None or p in among}
        if cut_off:
            verb = "is" if len(cut_off) == 1 else "are"
            why = cut_off[min(cut_off)]
            return (
                f"{self.names(cut_off)} {verb} running but can't be reached from here ({why}). "
                "To find out what would help, type: grid doctor"
            )
        relevant_peers = self.members.all() if among is None else among
        _, _, last_statuses = self._last
        absent = [peer for peer in relevant_peers if peer not in last_statuses]
        return f"There is no answer from {self.names(absent)}. {otherwise}" if absent else otherwise


async def each(
    items: Iterable[T], act: Callable[[T], Awaitable[object]], at_once: int = AT_ONCE
) -> None:
    """Call `act` on all `items`, up to `at_once` at a time, and ignore NoAnswer errors."""
    all_items = list(items)
    remaining_items = iter(all_items)

    async def work() -> None:
        for item in remaining_items:
            with suppress(NoAnswer):
                await act(item)

    async with trio.open_nursery() as nursery:
        for _ in range(min(at_once, len(all_items))):
            nursery.start_soon(work)
