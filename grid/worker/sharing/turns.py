"""Decides whose task gets one of this machine's resources next, such as a slot or a GPU.

**The problem.** Each owner should get an equal part of the machine, however many jobs they have
submitted, and no task may be killed to achieve that. Dividing the slots by the number of owners is
not enough. Ten owners can't each have a part of four slots at one moment, and a task that needs
four slots never finds them free while other tasks take each slot as soon as it is released.

**The approach.** Two numbers are kept for each owner: how much of the resource they hold now, and
their *service*, which is the amount that they have held multiplied by the time. The next task comes
from the owner who holds least. Among owners who hold the same, it comes from the one with the least
service, so whatever can't be divided at one moment is divided over time. An owner's jobs are
ordered by their priority, and then by the same two numbers.

If the chosen task does not fit into what is free, the resource is *held back* for it. Only a task
whose owner has had less service may go first. That adds to the service of its owner, so sooner or
later nobody may go first, and the running tasks end until the large one fits.

Service is not a record of the past. An owner who arrives with work starts level with the owners
whose tasks are running, as in start-time fair queueing. Otherwise a newcomer could keep everybody
else waiting until they had caught up with a week of computing.

**An example.** Ann's tasks run in both slots of a machine, and each takes a second. Bob arrives
with tasks that need two slots. He holds less than Ann and has had no more service, so the first
slot that Ann releases stays empty, and he starts when the second is free. After one task his
service is above hers, so she runs in both slots until she has caught up.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Hashable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from grid.protocol.job import JobKind, JobSpec, kind_of
from grid.protocol.resources import Resources


class Party(NamedTuple):
    """A job, as it competes with other jobs for this machine."""

    owner: bytes = b""
    job: bytes = b""
    priority: int = 0
    created_s: float = 0.0
    is_query: bool = False

    @classmethod
    def of(cls, job: bytes, spec: JobSpec) -> Party:
        """Return the party of the job with this id and description."""
        return cls(spec.owner, job, spec.priority, spec.created_s, kind_of(spec) is JobKind.QUERY)


@dataclass(slots=True, eq=False)
class Demand:
    """The waiting tasks of one job that need the same resources."""

    party: Party
    needs: Resources
    tasks: int
    promised: int = 0
    """The number of these tasks for which resources are kept free until they are ready to start."""
    awaits_exits: bool = False
    """True if the next task has won its GPUs, but idle workers have yet to exit and free them."""


class _Rivals:
    """The holdings and the service of some owners, or of one owner's jobs of equal priority."""

    def __init__(self) -> None:
        self.held: dict[Hashable, float] = {}
        self.service: dict[Hashable, float] = {}
        self._level = 0.0
        """The service with which a newcomer starts: the least among those that ran last."""

    def advance(self, elapsed_s: float, held: dict[Hashable, float]) -> None:
        """Charge for the previous holdings, and replace them. `held` lists all active rivals."""
        service = self.service
        # A newcomer is entered before the charge. It then wins a tie with those who were running.
        for key in held:
            service.setdefault(key, self._level)
        for key, amount in self.held.items():
            service[key] += amount * elapsed_s
        running = [service[key] for key, amount in self.held.items() if amount]
        self._level = min(running, default=self._level)
        # An inactive rival is remembered only while it is ahead. It can therefore neither save up
        # service by being idle, nor get rid of its service by pausing for a moment.
        self.service = {
            key: amount for key, amount in service.items() if key in held or amount > self._level
        }
        self.held = held


class Turns:
    """The order in which owners and their jobs get one resource."""

    def __init__(self) -> None:
        self._owners = _Rivals()
        self._jobs: dict[tuple[bytes, int], _Rivals] = {}
        """The jobs of each owner and priority."""

    def advance(
        self, elapsed_s: float, held: Mapping[Party, float], waiting: Iterable[Party]
    ) -> None:
        """Account for the time since the last call, and record who holds and who waits now."""
        owners: dict[Hashable, float] = {}
        jobs: defaultdict[tuple[bytes, int], dict[Hashable, float]] = defaultdict(dict)
        holding = {party: amount for party, amount in held.items() if amount}
        for party, amount in (dict.fromkeys(waiting, 0.0) | holding).items():
            owners[party.owner] = owners.get(party.owner, 0.0) + amount
            jobs[party.owner, party.priority][party.job] = amount
        self._owners.advance(elapsed_s, owners)
        self._jobs = {group: self._jobs.get(group) or _Rivals() for group in jobs}
        for group, rivals in self._jobs.items():
            rivals.advance(elapsed_s, jobs[group])

    @property
    def has_rivals(self) -> bool:
        """True if several owners are active, or are remembered because they are ahead."""
        return len(self._owners.service) > 1

    def took(self, party: Party, amount: float) -> None:
        """Add to the holdings of a party that `advance` has listed as waiting."""
        self._owners.held[party.owner] += amount
        self._jobs[party.owner, party.priority].held[party.job] += amount

    def pick(self, demands: Sequence[Demand], fits: Callable[[Demand], bool]) -> Demand | None:
        """Return the demand whose task may start next, or None if all must wait.

        `fits` returns True if enough of the resource is free for one task of a demand. Among equal
        demands, the earlier one wins.
        """
        # A demand's standing is its rank without the present holdings. `blocked` is the lowest
        # standing of a demand that didn't fit. The resource is held back for it, so only a demand
        # with a still lower standing may go first.
        blocked: tuple[float, int, float] | None = None
        for demand in sorted(demands, key=self._rank):
            _, service, priority, _, job_service = self._rank(demand)
            standing = service, priority, job_service
            if blocked is None or standing < blocked:
                if fits(demand):
                    return demand
                blocked = standing
        return None

    def _rank(self, demand: Demand) -> tuple[float, float, int, float, float]:
        """Return the key by which demands take turns. The lowest goes first."""
        owner, job, priority, *_ = demand.party
        owners = self._owners
        jobs = self._jobs[owner, priority]
        return (
            owners.held[owner],
            owners.service[owner],
            -priority,
            jobs.held[job],
            jobs.service[job],
        )
