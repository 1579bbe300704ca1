"""Finds out which resources each machine of the grid has, and which jobs are using them.

A machine describes itself in an `Occupancy`: its slots, memory, GPUs and tags, and a `Holder` for
each job that uses or awaits some of them. This module builds that answer for this machine, and asks
the other machines for theirs. `grid status`, `grid explain` and `grid.slots()` use the answers.

For example, `grid status` calls `survey`. That connects to each member and sends it the request
`Describe`. An answer may say that the member has 8 slots, of which job X holds 6. Each answer is
remembered for a time, in case another command follows.

A job's leader needs to ask too. It can't learn a machine's state from that machine's requests for
tasks, because a busy machine sends none until it is that job's turn.

- Machines are asked only while somebody wants to know, and answers are remembered (`polling.py`).
  The larger the grid, the longer an answer is used, so that the rate of requests stays the same.
- The request `Describe` needs a connection, which may be relayed. A machine that is not connected
  is asked for its row of `grid status` over the DHT, which gives only its slots.
- Counting slots opens no connection, because every script may do it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

import trio
from msgspec.structs import asdict, replace

import grid
from dht.core.callbacks import NameOf
from dht.core.identity import PeerId, short_id
from dht.node import Contact, Node, Unanswered
from grid.ipc import release
from grid.ipc.answers.jobs import Held
from grid.ipc.answers.machines import Gpu, Machine, MachineChange, SlotUse
from grid.ipc.phrases import series
from grid.peer.asking import request
from grid.peer.hosted_job import HostedJob
from grid.peer.members.polling import ANSWER_S, Poll
from grid.peer.members.profile import read_info
from grid.protocol.codec import CodecError
from grid.protocol.messages import Describe, Described
from grid.protocol.occupancy import (
    HOLDERS_MAX,
    TAGS_MAX,
    TEXT_CHARS_MAX,
    Device,
    Holder,
    Load,
    Occupancy,
)
from grid.scheduler.obstacles import Machines
from grid.scheduler.waiting import names_or_count
from grid.transport.errors import TransportError
from grid.worker.sharing.reservations import State

if TYPE_CHECKING:
    from dht.supervision import Nursery
    from grid.peer.members.profile import Profile
    from grid.peer.wiring import Wiring
    from grid.protocol.job import JobSpec
    from grid.scheduler.job_run import JobRun
    from grid.transport.mesh import Mesh
    from grid.worker.slots import Runner, Slots

REQUESTS_PER_S: Final = 20.0
"""The average rate at which machines are asked, however often commands and scripts want to know."""
PROGRESS_REQUESTS_PER_S: Final = 2.0
"""The lower rate for a waiting job's progress line, which stays on a screen for hours."""
CRAWL_AGE_S: Final = 60.0
"""The time for which the result of a crawl (a search of the whole DHT) is reused. A crawl finds the
members that the routing table has no room for, which happens only in a grid of hundreds.
"""
SURVEY_S: Final = 1.5
"""The time that a command waits for the machines' occupancies. It is below the time limits of
`grid status` and of the progress line.
"""
COUNT_S: Final = 5.0
"""The time that `grid.slots()` waits for a machine of which nothing is known."""
ASK_AGAIN_S: Final = 0.5
"""The pause before a member whose datagram got no answer is asked again."""
AUTOMATIC_TAGS: Final = ("peer:", "machine:")
"""The beginnings of the tags that every machine has, and that `grid status` leaves out."""


@dataclass
class Inventory:
    """The resources of the grid's machines, as far as this peer knows them."""

    node: Node
    mesh: Mesh
    profile: Profile
    nursery: Nursery
    alone: Callable[[], str]
    """A function that returns the reason why this peer reaches none of the other members, or ""."""
    load: Callable[[], Load | None]
    """A function that returns this machine's current load, if that is measured."""
    name: NameOf
    """A function that returns a member's name, even if it has never been connected."""

    def __post_init__(self) -> None:
        self._beyond_routing_table: dict[PeerId, Contact] = {}
        """The members that the last crawl found, but that are not in the routing table."""
        self._crawls: Poll[bool] = Poll(self._crawl, self.nursery)
        """A `Poll` runs one question per machine in the background, and caches the answers. This
        one lets callers share a crawl. Its only key is this peer's id, whose answer is True once a
        crawl has ended.
        """
        self._occupancies: Poll[Occupancy] = Poll(self._connect_and_ask, self.nursery)
        """The answers for `survey`, which connects to each machine."""
        self._slot_answers: Poll[Occupancy] = Poll(self._ask, self.nursery)
        """The answers for `count_slots`, which asks unconnected machines over the DHT."""

    def declare(self, wiring: Wiring) -> None:
        """Answer other peers' questions about this machine."""
        wiring.request(Describe, self.answer)

    # ---- this machine ----

    async def answer(self, peer: PeerId, message: Describe) -> Described:
        """Answer another member's request for this machine's occupancy."""
        return Described(self._own_occupancy())

    def _own_occupancy(self) -> Occupancy:
        """Return this machine's occupancy. Its holders are the jobs that use or await slots."""
        slots = self.profile.slots
        tags = sorted(tag for tag in slots.tags if len(tag) <= TEXT_CHARS_MAX)[:TAGS_MAX]
        # Each job that runs tasks on this machine has a runner.
        holders = [_holder(runner, slots) for runner in slots.runners]
        # A reservation sets resources aside for a job, and holds them once it is granted. Its
        # `party`, like a runner's, begins with (owner, job, priority).
        for reservation in slots.reservations.in_state(State.GRANTED):
            cpus, memory_bytes, gpus, _ = reservation.needs
            held_s = trio.current_time() - reservation.granted_s
            holders.append(Holder(*reservation.party[:3], cpus, memory_bytes, gpus, held_s))
        holders = [each for each in holders if each.slots or each.gpus or each.queued]
        # The largest come first, because only `HOLDERS_MAX` are sent.
        holders.sort(key=lambda each: (-each.gpus, -each.slots, -each.awaited_slots))
        # A machine *rests* while it starts no tasks, as after `grid pause`.
        rests_because = "leaving" if self.profile.leaving else slots.rests_because
        return Occupancy(
            slots.total,
            slots.busy,
            slots.memory_bytes,
            slots.gpus.reports(),
            tuple(tags),
            tuple(holders[:HOLDERS_MAX]),
            rests_because[:TEXT_CHARS_MAX],
            # With the setting "own", the machine runs only its own jobs.
            is_shared=self.profile.runs() != "own",
            # The answer is incomplete if the limits above have cut off any tags.
            is_whole=len(tags) == len(slots.tags),
            until_s=self.profile.options.until_s,
            load=self.load(),
            idle_because=self.profile.idle_because()[:TEXT_CHARS_MAX],
            is_draining=self.profile.is_draining,
        )

    # ---- the whole grid ----

    async def survey(self, rate: float = REQUESTS_PER_S) -> dict[PeerId, Occupancy | None]:
        """Return the occupancy of each running member, with this machine's first.

        The value is None for a machine that has not answered yet. On average, `rate` machines are
        asked per second. This method returns after about `SURVEY_S` at the latest.
        """
        with trio.move_on_after(SURVEY_S):
            await self._refresh(self._occupancies, rate, SURVEY_S)
        occupancies: dict[PeerId, Occupancy | None] = {self.mesh.id: self._own_occupancy()}
        for peer in self._members():
            occupancies[peer] = occupancy = self._occupancies.get(peer)
            if occupancy is not None:
                # `held_s` is a duration as of the cached answer, so add that answer's age.
                age_s = trio.current_time() - self._occupancies.answered_s(peer)
                holders = [replace(each, held_s=each.held_s + age_s) for each in occupancy.holders]
                occupancies[peer] = replace(occupancy, holders=tuple(holders))
        return occupancies

    def is_silent(self, peer: PeerId) -> bool:
        """Return True if a machine has stopped answering, so that `survey` has its old answer."""
        return self._occupancies.is_silent(peer)

    async def machines(
        self, run: JobRun | HostedJob, for_progress: bool, runs: Callable[[PeerId, JobSpec], bool]
    ) -> Machines:
        """Survey the machines, in order to explain why a job's tasks are waiting.

        `run` is the job, which this peer either leads (`JobRun`) or only holds (`HostedJob`).
        `runs` says whether a machine accepts a job. `for_progress` selects the lower rate of
        requests for a progress line.
        """
        occupancies = await self.survey(PROGRESS_REQUESTS_PER_S if for_progress else REQUESTS_PER_S)
        helpers = None if isinstance(run, HostedJob) else run.helpers
        # These machines have told the leader why they can't run the job's tasks.
        unfit = helpers.reasons if helpers is not None else {}
        return Machines(
            run.job,
            run.spec,
            occupancies,
            lambda peer: runs(peer, run.spec) and peer not in unfit,
            self.name,
            self.profile.jobs.board.spec,
            self.node.clock(),
            self.profile.jobs.owners.label,
            self.mesh.owner_of,
        )

    async def count_slots(self) -> tuple[int, str]:
        """Return the number of slots in the grid, and a warning if the number may be too low.

        The count leaves out machines that rest (run no tasks for now, as after `grid pause`), and
        other machines that run only their own jobs. The number is at least 1. A machine that is
        slow to answer counts as it did the last time.
        """
        members_at_start = self._members()
        await self._refresh(self._slot_answers, REQUESTS_PER_S, COUNT_S)
        # Begin with this machine's slots, of which none is `working` while it rests. `silent`
        # collects the members that have never answered.
        total = self.profile.slots.working
        silent = []
        members = self._members()
        # A machine may have been dropped from the members during the wait, for being too slow.
        for peer in dict.fromkeys([*members_at_start, *members]):
            occupancy = self._slot_answers.get(peer) or self._occupancies.get(peer)
            if occupancy is None and not self.node.has_left(peer):
                silent.append(peer)
            elif (
                occupancy
                and peer in members
                and occupancy.is_shared
                and not occupancy.rests_because
            ):
                total += occupancy.slots
        # Find a reason why machines may be missing from the count. It is "" if there is none.
        if silent:
            why = (
                f"{names_or_count(silent, lambda few: series(map(self.name, few)))} did not answer"
            )
        elif not self._crawls.get(self.mesh.id):
            why = "the search for the grid's machines has not ended"
        else:
            why = self.alone()
        return max(1, total), why and f"grid.slots() may be too low: {why}. See: grid status"

    def _members(self) -> dict[PeerId, None]:
        """Return the other members that seem to be running, and that this peer can talk to."""
        contacts = [each.id for each in self.node.contacts()]
        excluded = {self.mesh.id, *self.mesh.incompatible()}
        return {
            peer: None
            for peer in (*self.mesh.connected(), *contacts, *self._beyond_routing_table)
            if peer not in excluded and not self.node.has_left(peer)
        }

    async def _refresh(self, poll: Poll[Occupancy], rate: float, first_wait_s: float) -> None:
        """Bring the answers up to date, at an average of at most `rate` requests per second.

        With n members, an answer is reused for n / `rate` seconds: 5 s for 100 members at 20
        requests a second. `first_wait_s` is the longest wait for a machine that has never answered.
        """
        members = self._members()
        age_max_s = len(members) / rate
        # The known members are asked during the crawl, which one dead machine can hold up.
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._crawls.refresh, [self.mesh.id], CRAWL_AGE_S, first_wait_s)
            await poll.refresh(members, age_max_s, first_wait_s)
        # Also ask the members that were discovered in the meantime. The larger age keeps the
        # others from being asked a second time.
        if any(peer not in members for peer in self._members()):
            await poll.refresh(
                members | self._members(), max(age_max_s, first_wait_s), first_wait_s
            )

    async def _crawl(self, me: PeerId) -> bool:
        """Find the members beyond the routing table. True tells `_crawls` that a search ended."""
        await self.node.ready.wait()
        contacts = await self.node.crawl()
        known_ids = {me, *(each.id for each in self.node.contacts())}
        self._beyond_routing_table = {
            each.id: each for each in contacts if each.id not in known_ids
        }
        return True

    # ---- one other machine ----

    async def occupancy(self, peer: PeerId) -> Occupancy | None:
        """Ask one machine for its current occupancy. Return None if it doesn't answer in time."""
        with trio.move_on_after(SURVEY_S):
            return await self._ask(peer)
        return None

    async def _connect_and_ask(self, peer: PeerId) -> Occupancy | None:
        with suppress(TransportError):
            await self.mesh.connect(
                peer,
                [self._beyond_routing_table[peer].address]
                if peer in self._beyond_routing_table
                else (),
            )
            return await self._ask(peer)
        return None

    async def _ask(self, peer: PeerId) -> Occupancy | None:
        """Ask a machine over its connection if possible, and otherwise over the DHT.

        A request without an answer is repeated for as long as the machine seems to run, so the
        caller must set a time limit. Return None if the machine is gone or its answer is malformed.
        """
        while True:
            with suppress(TransportError, trio.TooSlowError, OSError, Unanswered):
                try:
                    return await self._ask_once(peer)
                except CodecError:
                    return None
            # Nothing else would notice that a machine outside the routing table has died.
            self._beyond_routing_table.pop(peer, None)
            if peer not in self._members():
                return None
            await trio.sleep(ASK_AGAIN_S)

    async def _ask_once(self, peer: PeerId) -> Occupancy | None:
        if self.mesh.hello(peer) is not None:
            answer = await request(self.mesh, peer, Describe(), ANSWER_S)
            return answer.occupancy if isinstance(answer, Described) else None
        if (
            contact := self._beyond_routing_table.get(peer) or await self.node.locate(peer)
        ) is None:
            raise Unanswered(f"peer {short_id(peer)} was not found in the DHT")
        # The DHT's answer is the machine's row of `grid status`, which tells only its slots.
        row = read_info(await self.node.ask_info(contact))
        is_shared = row.runs != "own" and release.can_talk(grid.__version__, row.version)
        return Occupancy(row.slots.total, row.slots.busy, is_shared=is_shared, is_whole=False)


def add_resources(row: Machine, occupancy: Occupancy | None) -> None:
    """Fill in the resources in a machine's row of `grid status`, if its occupancy tells them."""
    # `is_whole` is false in two cases. If some tags were cut off, the rest is still valid. If the
    # answer came over the DHT, it has no tags and tells only the slots.
    if occupancy is not None and (occupancy.is_whole or occupancy.tags):
        row.tags = [tag for tag in occupancy.tags if not tag.startswith(AUTOMATIC_TAGS)]
        row.memory_bytes, row.until_s = occupancy.memory_bytes, occupancy.until_s
        row.gpus = [*map(_gpu_row, occupancy.gpus)]
        row.gpus_busy = occupancy.gpus_busy
        row.is_draining = occupancy.is_draining


def change_of(occupancy: Occupancy) -> MachineChange:
    """Return the parts of a machine's row of `grid status` that change quickly."""
    slots = SlotUse(0 if occupancy.rests_because else occupancy.slots, occupancy.busy)
    return MachineChange(
        slots,
        occupancy.gpus_busy if occupancy.gpus else None,
        occupancy.idle_because,
        occupancy.is_draining,
        [*map(_gpu_row, occupancy.gpus)] or None,
    )


def held_by_job(holders: Iterable[Holder]) -> dict[str, Held]:
    """Add up the machines' reports by the jobs' ids, without the jobs that only wait."""
    totals: dict[str, Held] = {}
    for holder in holders:
        if holder.slots or holder.gpus:
            total = totals.setdefault(holder.job.hex(), Held())
            total.slots += holder.slots
            total.gpus += holder.gpus
            total.memory_bytes += holder.memory_bytes
    return totals


def _gpu_row(device: Device) -> Gpu:
    use = asdict(device.use) if device.use else {}
    return Gpu(
        device.id, device.name, device.memory_bytes, **use, withheld_because=device.withheld_because
    )


def _holder(runner: Runner, slots: Slots) -> Holder:
    """Return what one job holds and waits for on this machine."""
    used = runner.in_use
    # A demand is a number of queued tasks, with the resources that each of them needs.
    demands = runner.demands()
    largest_task_slots = min(max((each.needs.cpus for each in demands), default=0), slots.total)
    # Free slots are being saved up for the job's largest waiting task if there are some, but too
    # few for that task, and none is spare (open to other tasks).
    slots_are_held_back = largest_task_slots > slots.free > 0 and not slots.spare
    queued = sum(each.tasks for each in demands)
    return Holder(
        *runner.party[:3],
        slots=used.cpus,
        memory_bytes=used.memory_bytes,
        gpus=used.gpus,
        held_s=runner.held_s,
        queued=queued,
        awaited_slots=largest_task_slots if slots_are_held_back else 0,
    )
