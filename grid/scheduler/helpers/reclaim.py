"""Lets a job's leader take queued tasks back from other peers when its own slots are idle.

A *helper* is a peer other than the leader that runs the job's tasks, and a *slot* is the capacity
to run one task. Without this module, the leader would sit idle near the end of a `map` while its
helpers work through their queues. The leader also takes back what a slow helper holds beyond its
quota (`forecast.py`).

The leader asks a busy helper for tasks just as any idle peer would. The helper replies with a
*grant*, a signed list of the tasks that it hands over. The leader checks and acknowledges the
grant. The helper sends only task numbers and no arguments, because the leader still has the
arguments of every task. As usual in work stealing, the request is a `Steal`, and the helper that is
asked is the *victim*.

Other jobs may be using the leader's machine too, and would take every slot that becomes free. This
job has no queued task there with which to compete, so it enters a *bid* instead. When the bid wins,
a slot is kept free while the leader asks for tasks (see `grid.worker.sharing.bids`).
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Sequence
from typing import TYPE_CHECKING

import trio
from msgspec.structs import replace

from dht.core.backoff import Backoff
from dht.core.identity import BadSignature, PeerId, short_id
from grid.protocol import limits
from grid.protocol.codec import CodecError
from grid.protocol.errors import PeerError
from grid.protocol.messages import Give, GrantTaken, Message, Steal
from grid.protocol.signed import check_grant
from grid.scheduler.tasks.dispatcher import Dispatcher
from grid.transport.errors import TransportError
from grid.worker.sharing.bids import Bid

if TYPE_CHECKING:
    from grid.transport.outgoing import OutgoingQueue

Request = Callable[[PeerId, Message, float], Awaitable[Message]]
"""Sends a message to a peer and returns the answer. The last argument is a timeout in seconds."""
log = logging.getLogger(__name__)


class Reclaimer:
    """Takes back the tasks of one job."""

    def __init__(
        self,
        scheduler: Dispatcher,
        busiest: Callable[[PeerId], Sequence[PeerId]],
        epoch: int,
        outgoing: OutgoingQueue,
        request: Request,
    ) -> None:
        """`busiest(peer)` returns the helpers that `peer` should ask for tasks, best first.

        `epoch` is the leader's term. A grant is valid only for that term.
        """
        self._scheduler = scheduler
        self._busiest = busiest
        self._epoch = epoch
        self._outgoing = outgoing
        self._request = request
        self._wake = trio.lowlevel.ParkingLot()
        """`run` sleeps here until `look` wakes it."""
        self._is_pausing = False
        """True during the pause after a request that brought no tasks. The bid is off meanwhile."""
        self._bid = Bid(
            scheduler.runner.party, lambda: not self._is_pausing and self._is_short_of_tasks()
        )
        """The job's bid for a slot. Its `party` identifies the job among those on this machine."""

    def look(self) -> None:
        """Wake `run` if the leader has idle slots. Call this whenever a slot may be free."""
        if self._wanting():
            self._wake.unpark_all()

    def _is_short_of_tasks(self) -> bool:
        """Return True if no task waits here, although other peers have unfinished ones."""
        runner = self._scheduler.runner
        # `unsettled` counts all unfinished tasks, and `assigned_tasks` those of the local workers.
        return runner.has_no_backlog and self._scheduler.unsettled > runner.assigned_tasks

    def _wanting(self) -> bool:
        """Return True if the leader is short of tasks, and has slots that this job may use."""
        return (
            self._is_short_of_tasks() and self._scheduler.runner.slots.open_to(self._bid.party) > 0
        )

    async def run(self) -> None:
        """Ask helpers for tasks whenever the leader has slots for them, until cancelled."""
        bids = self._scheduler.runner.slots.bids
        party = self._bid.party
        bids[party] = self._bid
        backoff = Backoff(limits.STEAL_BACKOFF_S, limits.STEAL_BACKOFF_S_MAX)
        try:
            while True:
                if not self._wanting():
                    await self._wake.park()
                    backoff.reset()
                elif await self._ask_one():
                    backoff.reset()
                else:
                    # No tasks came. Other jobs may use the slots that were held for them.
                    self._is_pausing = True
                    if self._bid.is_holding:
                        self._scheduler.runner.slots.fill()
                    with trio.move_on_after(backoff.take()):
                        await self._wake.park()
                    self._is_pausing = False
        finally:
            if bids.get(party) is self._bid:
                del bids[party]

    async def _ask_one(self) -> bool:
        """Ask one busy helper for tasks. Return True if the helper handed over any."""
        # Only the busiest helper is asked, if there is one.
        for victim in self._busiest(self._scheduler.me)[:1]:
            slots = self._scheduler.runner.slots
            wanted = slots.open_to(self._bid.party)
            return await self._ask(victim, slots.request(self._bid.party, self._epoch, wanted)) > 0
        return False

    async def relieve(self, victim: PeerId, steal: Steal, excess: int) -> None:
        """Take back at least `excess` of a helper's tasks, or all that have not begun.

        A victim hands over only tasks that the asker has the resources for, and the leader may lack
        a GPU, for example. `steal` is therefore a request that the helper itself once sent.
        """
        while excess > 0 and (taken := await self._ask(victim, steal)):
            excess -= taken

    async def _ask(self, victim: PeerId, steal: Steal) -> int:
        """Send a request for tasks, and return the number of tasks that it brought."""
        # The leader has every stage and all arguments, so it asks for task numbers only (`bare`).
        steal = replace(steal, known_stages=((0, self._scheduler.ledger.next_stage),), bare=True)
        try:
            answer = await self._request(victim, steal, limits.STEAL_TIMEOUT_S)
            return self._take(victim, answer) if isinstance(answer, Give) else 0
        except (TransportError, PeerError, BadSignature, CodecError, trio.TooSlowError) as error:
            log.debug("tasks could not be taken back from peer %s: %s", short_id(victim), error)
            return 0

    def _take(self, victim: PeerId, give: Give) -> int:
        """Accept or decline a helper's grant, and return the number of tasks that were queued."""
        scheduler = self._scheduler
        grant, task_ranges = check_grant(
            give.grant, victim, scheduler.me, scheduler.job, self._epoch
        )
        # A helper may hand back only tasks that it is known to have been given. An honest one may
        # have just stolen them, and its proof of that may still be on its way through a hub. It
        # must then keep the tasks, or nobody would have them.
        if not all(scheduler.granted.covers(victim, *work) for work in task_ranges):
            self._outgoing.post(victim, GrantTaken(scheduler.job, grant.number, declined=True))
            return 0
        taken = sum(map(scheduler.take_back, task_ranges))
        scheduler.tallies[scheduler.me].stolen += taken
        self._outgoing.post(victim, GrantTaken(scheduler.job, grant.number))
        return taken
