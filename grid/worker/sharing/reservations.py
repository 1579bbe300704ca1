"""Keeps some of this machine's resources for jobs that are about to start, and for their scripts.

`Slots` shares the machine fairly between owners and their jobs. Each job (a `Party`) presents its
waiting tasks as a `Demand`, and `turns.py` picks the demand that is served next. A queued job has
no tasks yet, and so could not take part. It therefore gets a *reservation*, which competes as one
task of the job would. Owners' shares and priorities thus hold between queued and running jobs.

For example, a job needs four slots. It stays queued until its reservation has won four. They are
kept while its script starts up, and pass to its first task on this machine.

- A granted reservation ends when a task of its job could use it, and that task is served first. A
  script therefore never keeps its own tasks from running.
- A job that fits may overtake one that doesn't, which is called backfilling. After `OVERTAKES_MAX`
  times, freed resources stay unused until the larger job fits.
- `turns.py` prefers the job that holds least, and a queued job holds nothing. An owner's queued
  jobs would thus all start, while the started ones got no slots for their tasks and *starved*. An
  owner with `STARVED_MAX` starved jobs therefore can't start another.

A script keeps its reservation until its first call. It may be waiting for another job meanwhile,
which could never start if the script held the last slot. An idle script therefore *lends* its
slots: to tasks after `LEND_TO_TASKS_S`, and to queued jobs after `LEND_TO_JOBS_S`.

- Each slot is lent once. At most twice as much therefore runs as the machine has slots.
- Memory and GPUs are never lent, because an idle script still occupies them.
- If the script wakes up, it shares its cores with the borrower until that has ended.

A job whose packages are being installed here lends its slots too, after `LEND_INSTALLING_S`. A
queued job that needs an installation itself doesn't borrow them. It would gain nothing, and a queue
of jobs with the same packages would then start twice as many at once as the machine has slots.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Hashable
from dataclasses import dataclass, field
from enum import Enum, auto
from operator import attrgetter
from typing import Final, NamedTuple

from dht.core.bounded import BoundedTable
from grid.protocol.resources import Resources
from grid.worker.sharing.gpus import Claim, Gpus, Lease
from grid.worker.sharing.idleness import Idleness
from grid.worker.sharing.turns import Demand, Party

OVERTAKES_MAX: Final = 8
"""The number of later jobs that may start here before a job for which there is no room yet."""
STARVED_MAX: Final = 4
"""An owner's next job waits while this many of their started jobs have no slot for their tasks."""
LEND_TO_TASKS_S: Final = 15.0
"""Tasks may borrow the slots of a script that has been idle for this long. Most tasks end soon, so
little is lost if the script has only paused.
"""
LEND_TO_JOBS_S: Final = 180.0
"""Queued jobs may borrow them after this long. Such a job may run for days, so it must not start
merely because a script loads its data.
"""
LEND_INSTALLING_S: Final = 3.0
"""Tasks and queued jobs may borrow the slots of a job that has been installing for this long. A
shorter wait is not worth sharing the cores afterwards.
"""
INSTALLED_MAX: Final = 16
"""The number of lists of packages that count as installed, as many as the cache keeps."""
CORELESS_MAX: Final = 32
"""The most scripts with `--cpus 0` that run here at once. Each still takes memory and processes."""
NOTHING: Final = Resources(cpus=0)


class Lent(NamedTuple):
    """The numbers of slots that idle scripts lend. `to_tasks` includes `to_jobs`."""

    to_tasks: int = 0
    to_jobs: int = 0

    @property
    def only_to_tasks(self) -> int:
        """The lent slots that no queued job may take yet."""
        return self.to_tasks - self.to_jobs


class State(Enum):
    """The states of a reservation, in their order."""

    PENDING = auto()
    """The reservation competes for resources."""
    GRANTED = auto()
    """The resources are kept for the job."""
    YIELDING = auto()
    """The job has a task here, which has yet to start."""
    USED = auto()
    """That task has started or left the queue, and nothing is kept any more."""


@dataclass(slots=True, eq=False)
class Reservation:
    """One job's request for the resources of one task."""

    party: Party
    needs: Resources
    rank: tuple[int, float]
    """The sort key among the owner's jobs: (negated priority, time of submission)."""
    state: State = State.PENDING
    lease: Lease | None = None
    """The GPUs that are kept for the job, if any."""
    overtakes: int = 0
    """The number of times that this job was overtaken by a job of another owner, or by one that
    ranks behind it.
    """
    granted_s: float = 0.0
    """The time at which the reservation was granted."""
    idleness: Idleness = field(default_factory=Idleness)
    """The idleness of the job's script. It is measured only while that runs on this machine."""
    packages: Hashable = None
    """The job's list of packages (`JobSpec.lock`), or None if it has none."""
    installing_s: float = 0.0
    """The time for which those had been installing here at the last measurement, or 0."""
    takes_full: bool = False
    """True after `grid start`, so that the job may get a device that is nearly full."""

    @property
    def claim(self) -> Claim:
        """The GPUs that the job waits for. On a full one, a queue would fail job by job."""
        return Claim.of(self.party, self.needs, takes_full=self.takes_full)

    @property
    def lends_while_installing(self) -> bool:
        """True if the job has waited for its packages for so long that it lends its slots."""
        return self.installing_s >= LEND_INSTALLING_S


class Reservations:
    """The reservations on this machine. Call `Slots.fill` after adding or removing one."""

    def __init__(self, gpus: Gpus) -> None:
        self.by_job: dict[bytes, Reservation] = {}
        self.is_settling = False
        """True while nothing is granted, because more urgent requests may still be on their way."""
        self._gpus = gpus
        self._installed = BoundedTable[Hashable, None](INSTALLED_MAX)

    def note_installed(self, packages: Hashable) -> None:
        """Record that these packages are installed. The jobs that waited for them stop lending."""
        self._installed.renew(packages, None)
        for each in self.by_job.values():
            if each.packages == packages:
                each.installing_s = 0.0

    def in_state(self, state: State) -> list[Reservation]:
        """Return the reservations in this state."""
        return [each for each in self.by_job.values() if each.state is state]

    def held_by(self, job: bytes) -> Resources:
        """Return the resources that are kept for a job."""
        return self.by_job[job].needs if self.is_granted(job) else NOTHING

    def is_granted(self, job: bytes) -> bool:
        """Return True if a job has a granted reservation, even one without a core."""
        return job in self.by_job and self.by_job[job].state is State.GRANTED

    @property
    def slots(self) -> int:
        """The number of slots that the granted reservations hold."""
        return sum(each.needs.cpus for each in self.in_state(State.GRANTED))

    def lent(self, total: int) -> Lent:
        """Return how many of the machine's `total` slots are lent.

        The slots belong to the reservations in the order of their grants. Any further reservations
        are borrowers, which have nothing to lend until an earlier one ends.
        """
        to_tasks = to_jobs = 0
        for each in sorted(self.in_state(State.GRANTED), key=attrgetter("granted_s")):
            owned = min(each.needs.cpus, total)
            total -= owned
            if each.idleness.idle_s >= LEND_TO_TASKS_S or each.lends_while_installing:
                to_tasks += owned
            if each.idleness.idle_s >= LEND_TO_JOBS_S or each.lends_while_installing:
                to_jobs += owned
        return Lent(to_tasks, to_jobs)

    def devices_of(self, job: bytes) -> tuple[str, ...]:
        """Return the GPUs that are kept for a job's script."""
        reservation = self.by_job.get(job)
        return reservation.lease.devices if reservation and reservation.lease else ()

    async def script_ended(self, job: bytes, program_s: float) -> None:
        """Report the end of a script without calls, so that unused GPUs get a warning."""
        if self._gpus.observer is not None:
            await self._gpus.observer.script_ended(job, program_s)

    def remove(self, job: bytes) -> None:
        """End a job's reservation, whatever its state."""
        self._release_gpus(self.by_job.pop(job))

    def take_back(self, job: bytes) -> None:
        """Make a job's reservation compete again, so that it no longer draws the job here."""
        if reservation := self.by_job.get(job):
            self._release_gpus(reservation)
            reservation.state = State.PENDING
            reservation.idleness = Idleness()
            reservation.installing_s = 0.0

    def _release_gpus(self, reservation: Reservation) -> None:
        if reservation.lease is not None:
            self._gpus.release([reservation.lease])
            reservation.lease = None

    def yield_to(self, tasks: Collection[Demand]) -> None:
        """Release the granted reservation of each job that has waiting tasks, for those to use.

        If the tasks leave the queue before one has started, the reservation simply ends.
        """
        waiting = {demand.party for demand in tasks}
        for reservation in self.by_job.values():
            if reservation.state is State.GRANTED and reservation.party in waiting:
                reservation.state = State.YIELDING
                self._release_gpus(reservation)
            elif reservation.state is State.YIELDING and reservation.party not in waiting:
                reservation.state = State.USED

    def note_running(self, party: Party) -> None:
        """Record that a task of the job has started here."""
        reservation = self.by_job.get(party.job)
        if reservation is not None and reservation.state is State.YIELDING:
            reservation.state = State.USED

    def is_owed(self, demand: Demand) -> bool:
        """Return True if the demand's next task inherits its job's reservation, and so goes first.

        It doesn't if resources are already being kept free for that demand (`promised`).
        """
        reservation = self.by_job.get(demand.party.job)
        return (
            reservation is not None and reservation.state is State.YIELDING and not demand.promised
        )

    def demands(
        self, room: Resources, starved: Collection[Party], offer_to: Callable[[bytes], Resources]
    ) -> list[Demand]:
        """Return the demands of the pending reservations that take part in the next turn.

        `room` is what is free. `starved` are the jobs that run nothing here, although they have
        tasks that would fit. `offer_to` returns all that an owner's jobs can get here.

        For example, two slots are free, and one owner's jobs A, B and C need 4, 1 and 1 slots. Only
        B competes. Once A has been overtaken `OVERTAKES_MAX` times, it competes too.
        """
        if self.is_settling:
            return []
        granted = self.in_state(State.GRANTED)
        coreless = sum(not each.needs.cpus for each in granted)
        installing_slots = sum(each.needs.cpus for each in granted if each.lends_while_installing)
        # Leave out the jobs whose owner has too many starved jobs of at least the same priority.
        pending = []
        for each in sorted(self.in_state(State.PENDING), key=lambda each: each.rank):
            if coreless >= CORELESS_MAX and not each.needs.cpus:
                continue
            must_install = each.packages is not None and each.packages not in self._installed
            if must_install and installing_slots and each.needs.cpus > room.cpus - installing_slots:
                continue
            # A job that waits for a program outside the grid must hold nothing back meanwhile.
            if each.needs.gpus and not (
                offer_to(each.party.owner).covers(each.needs) and self._gpus.could_serve(each.claim)
            ):
                continue
            starved_by_owner = Counter(
                party.owner for party in starved if party.priority >= each.party.priority
            )
            if starved_by_owner[each.party.owner] < STARVED_MAX:
                pending.append(each)
        fitting = [each for each in pending if self._fits(each, room)]
        # A job that doesn't fit stays in the competition only if it must not be overtaken.
        if fitting:
            pending = [each for each in pending if each in fitting or _holds_back(each, fitting)]
        # Only an owner's first fitting job competes, because `turns.py` knows no order of arrival.
        # The list is reversed so that the first job overwrites the others in the dictionary. A job
        # that needs no core doesn't wait behind one that does.
        first_per_owner = {
            (each.party.owner, each.needs.cpus > 0): each for each in reversed(fitting)
        }.values()
        return [
            Demand(each.party, each.needs, tasks=1)
            for each in pending
            if each in first_per_owner or each not in fitting
        ]

    def _fits(self, reservation: Reservation, room: Resources) -> bool:
        needs = reservation.needs
        has_gpus = not needs.gpus or self._gpus.has_room(reservation.claim)
        return has_gpus and not room.shortage(needs._replace(gpus=0.0))

    def grant(self, demand: Demand, now_s: float) -> None:
        """Grant a reservation whose turn has come, unless idle workers must first free its GPUs."""
        reservation = self.by_job[demand.party.job]
        if demand.needs.gpus:
            reservation.lease = self._gpus.take(reservation.claim, now_s)
            if reservation.lease is None:
                # Stay pending. `promised` counts the tasks for which `Slots` keeps resources free,
                # which it must do until the idle workers have exited.
                demand.promised = 1
                demand.awaits_exits = True
                return
        reservation.state = State.GRANTED
        reservation.granted_s = now_s
        for other in self.in_state(State.PENDING):
            if other.party.owner != demand.party.owner or other.rank < reservation.rank:
                other.overtakes += 1

    def has_gpus_for(self, demand: Demand) -> bool:
        """Return True if the GPUs of a pending reservation are free."""
        return self._gpus.has_room(self.by_job[demand.party.job].claim)

    def keeps_gpus(self, demand: Demand) -> bool:
        """Return False, because a reservation never gets GPUs out of turn.

        `Slots` asks this of every source of demands. A task may skip its turn if its job's workers
        hold GPUs already.
        """
        return False


def _holds_back(large: Reservation, fitting: list[Reservation]) -> bool:
    """Return True if the reservations that fit must not overtake `large`, which doesn't.

    That is so if it has been overtaken too often, or if its owner gave it a higher priority than
    one of them.
    """
    owner, _, priority, *_ = large.party
    outranks = any(each.party.owner == owner and each.party.priority < priority for each in fitting)
    return outranks or large.overtakes >= OVERTAKES_MAX
