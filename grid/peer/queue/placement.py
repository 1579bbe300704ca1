"""Says on which machines a queued job could start, and in which order they are preferred.

A job leaves the queue when it gets a *reservation*: one machine sets aside the resources of one
task for it. Each machine reports its total and free resources in an *offer* (see `offers.py`).

The commands of a batch job may run on any machine that accepts the job. A Python script runs on the
job's leader, so starting it elsewhere moves the leadership. That must neither change the script's
result nor weaken trust. The submitter therefore writes a `Placement` into the spec (the job's
signed description) of each *detached* job, one that was submitted with `grid submit -d`, and of
some watched ones (see `watched.py`):

    Placement(on=peer)                 only that machine
    Placement()                        any machine
    Placement(shares=..., tags=...)    any machine that has these shared folders and secrets

For example, if the submitter shares /data with its jobs, the script by default moves only to
machines that share /data too. A script without a placement doesn't queue, and starts at once.

`Placer.place` chooses the placement, once, at submission. While the job waits, the queue calls
`fitting` for the machines that qualify, and `preferred` to rank them.
"""

from __future__ import annotations

import time
from collections.abc import Hashable, Iterable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final, NamedTuple

import trio
from msgspec.structs import replace

from dht.core.bounded import BoundedTable
from dht.core.identity import PeerId
from grid.ipc.attempts import SCRIPT, Cause, may_repeat
from grid.ipc.release import upgrade_command
from grid.peer.rest import times
from grid.peer.takeover.readiness import trial_key
from grid.protocol import limits, queueing, restarts
from grid.protocol.job import JobKind, JobSpec, Placement, first_leader, kind_of
from grid.protocol.lifecycle import Phase
from grid.protocol.queueing import Notes
from grid.replication.placement import Tenure
from grid.scheduler.obstacles import NAMED_MAX, in_words

if TYPE_CHECKING:
    from grid.peer.hosted_job import HostedJob
    from grid.peer.queue.capacities import Capacities, Member
    from grid.peer.queue.offers import Offers
    from grid.peer.rest.neighbours import Neighbours
    from grid.peer.takeover.successors import Candidates
    from grid.worker.workspace import Services

UNABLE_S: Final = 30.0
"""A machine that can't start a job is passed over for this long, for all jobs like that one."""
NO_NOTES: Final[Notes] = {}


class _Failure(NamedTuple):
    until_s: float
    """The machine is passed over until this time."""
    reason: str


@dataclass
class Placer:
    """Matches jobs with the machines' offers."""

    offers: Offers
    services: Services
    candidates: Candidates
    """Knows the connected peers, and which of them may run a job."""
    neighbours: Neighbours
    """Rates a machine as a host for a script. Its `reluctance` is 0 for the best machines, and
    higher for those that are, for example, paused or about to leave.
    """
    capacities: Capacities
    _failures: BoundedTable[tuple[PeerId, Hashable], _Failure] = field(
        default_factory=lambda: BoundedTable(limits.JOBS_KNOWN_MAX), init=False
    )
    """The latest failure of a machine to start a job, by (peer, `trial_key` of the job)."""

    async def place(self, spec: JobSpec, script_on: str, *, may_wait: bool = True) -> JobSpec:
        """Return a new detached job's spec with its placement, given the value of `--script-on`.

        A script that no member is known to fit gets none, and so skips the queue. That is decided
        once, at submission. If it were decided again later, a whole queue would start on the wrong
        machine whenever the right one restarts. Members that are off count only with `may_wait`.
        """
        if kind_of(spec) not in (JobKind.SCRIPT, JobKind.COMMANDS):
            return spec
        # Wait for up-to-date offers.
        await self.offers.survey()
        if spec.is_batch:
            must_stay_here = spec.options.distrusts_leaders or script_on == "here"
            # Commands may run without these folders, but get a second chance if they fail there.
            shares = () if script_on == "any" else self.services.shares_for(spec)
            # A spec that is returned unchanged has no placement.
            return spec if must_stay_here else replace(spec, placement=Placement(shares=shares))
        spec_with_placement = replace(spec, placement=self._script_placement(spec, script_on))
        could_hold = self._could_hold if may_wait else self.fitting
        if not could_hold(spec_with_placement):
            # Only connected machines make offers, so connect to more before giving up.
            await self.candidates.connect_widely()
            await self.offers.survey()
        if could_hold(spec_with_placement):
            return spec_with_placement
        # A local grid offers its GPUs only once the job has started.
        lacks_resources = in_words(queueing.needs_of(spec)) and not self.services.is_local_grid
        return replace(spec, is_unreserved=bool(lacks_resources))

    def host_with_room(self, spec: JobSpec) -> PeerId | None:
        """Return a steady machine of a script's owner that could start it at once, if there is one.

        It must have this machine's memory, because nobody knows how much the script needs. The one
        with the most free slots is chosen, where the most tasks need no network.
        """
        offers = self.offers.latest
        hosts = [
            peer
            for peer in self.fitting(spec)
            if self._has_same_owner(peer, spec)
            and offers[peer].memory_bytes >= self.services.slots.memory_bytes
            and not offers[peer].room.shortage(queueing.needs_of(spec))
            and not self.neighbours.reluctance(peer, spec)
            and not self._recent_failure(peer, trial_key(spec))
        ]
        return max(
            hosts, key=lambda peer: (offers[peer].free_slots, peer in spec.replicas), default=None
        )

    def _could_hold(self, spec: JobSpec) -> bool:
        """Return True if some machine could reserve the job's resources, now or later."""
        return bool(self.fitting(spec) or self._absent(spec))

    def _absent(self, spec: JobSpec) -> dict[PeerId, str]:
        """Return the members that fit a job but are off or too old, each with that in words."""
        mesh = self.candidates.mesh
        placement = spec.placement
        is_script = spec.is_placed_script
        absent = {}
        for peer, member in self.capacities.fitting(spec).items():
            if is_script and placement and not self._suits(peer, member, spec, placement):
                continue
            can_run = self.candidates.may_run(peer, spec)
            if mesh.hello(peer) is None:
                absent[peer] = f"has been away since {_moment(member.seen_s)}"
            elif can_run and peer not in self.offers.latest:
                absent[peer] = "doesn't answer"
            # A script that needs only a core can start on its submitter instead.
            elif not can_run and (not is_script or in_words(queueing.needs_of(spec))):
                command = upgrade_command([self.services.name_of(peer)])
                absent[peer] = f"needs an upgrade: {command}"
        return absent

    @staticmethod
    def _suits(peer: PeerId, member: Member, spec: JobSpec, placement: Placement) -> bool:
        shows_secrets = not placement.tags or member.certificate.owner == spec.owner
        return shows_secrets and queueing.meets(peer, member.capacity.offer, placement, spec.owner)

    def awaited(self, held: HostedJob) -> str:
        """Say which members a job waits for, if all that fit it are off, rest or can't start it.

        An example is "waits for gpu1, which has been away since 14:02". Otherwise return "".
        """
        if held.life.phase not in (Phase.QUEUED, Phase.AWAITING_MACHINE):
            return ""
        return self.awaited_members(held)

    def awaited_members(self, held: HostedJob) -> str:
        """Do what `awaited` does, but also for the tasks of a job that has begun."""
        rests_since_s = self.neighbours.since_s
        fitting = self.fitting(held.spec, held.notes)
        why_by_peer = {}
        for peer in fitting:
            if peer in rests_since_s:
                why_by_peer[peer] = f"has rested since {_moment(rests_since_s[peer])}"
            elif failure := self._recent_failure(peer, trial_key(held.spec)):
                why_by_peer[peer] = f"can't start the job: {failure.reason}"
            else:
                return ""
        why_by_peer |= self._absent(held.spec)
        phrases = [
            f"{self.services.name_of(peer)}, which {why}" for peer, why in why_by_peer.items()
        ]
        return f"waits for {', or '.join(phrases[:NAMED_MAX])}" if phrases else ""

    def has_absent_member(self, spec: JobSpec) -> bool:
        """Return True if a member that is off, rests, is leaving or is too old fits the job."""
        rests = any(peer in self.neighbours.states for peer in self.fitting(spec))
        is_preference = spec.placement and spec.placement.is_preference
        return rests or bool(not is_preference and self._absent(spec))

    def has_failed_before(self, peer: PeerId, spec: JobSpec) -> bool:
        """Return True if a machine has ever failed to start a job like this one."""
        return (peer, trial_key(spec)) in self._failures

    def has_member_with_shares(self, spec: JobSpec) -> bool:
        """Return True if a member, perhaps this machine, fits the job and has its shared
        folders.
        """
        offers = [member.capacity.offer for member in self.capacities.fitting(spec).values()]
        own = self.capacities.own()
        if own.slots and own.total.covers(queueing.needs_of(spec)):
            offers.append(own)
        return not all(queueing.missing_shares(spec, each) for each in offers)

    def _script_placement(self, spec: JobSpec, script_on: str) -> Placement:
        """Return the constraints on the machine that runs a script.

        By default, it must have the shared folders and secrets that the script could use here.
        """
        services = self.services
        if script_on == "here" or spec.options.replicas == 1:
            return Placement(services.me)
        if script_on == "any":
            return Placement()
        # If leaders are distrusted or there is no sandbox here, the script is tied to one machine.
        if spec.options.distrusts_leaders or not self.neighbours.profile.trust.policy.sandbox:
            # That is normally this one. But if the job has just two replicas, the other machine
            # takes it over anyway when the user detaches, provided that it is well suited and the
            # job is not `--strict`. The script then starts there.
            other = PeerId(spec.replicas[-1])
            is_pair = len(spec.replicas) == 2 and not spec.options.strict
            other_takes_over = is_pair and not self.neighbours.reluctance(other, spec)
            return Placement(other if other_takes_over else services.me)
        # A stored password appears as the machine's tag "secret:NAME". It matters only to a job
        # that may use the network.
        tags = sorted(services.slots.tags) if spec.options.network else []
        secrets = tuple(tag for tag in tags if tag.startswith("secret:"))
        return Placement(shares=services.shares_for(spec), tags=secrets)

    def fitting(self, spec: JobSpec, notes: Notes = NO_NOTES) -> list[PeerId]:
        """Return the machines that could hold the job's reservation, now or once they are free.

        `notes` are those of the job's log.
        """
        needs = queueing.needs_of(spec)
        offers = self.offers.latest
        # A machine that only runs tasks or commands need not be fit to host a script.
        if spec.placement is None or spec.is_batch:
            allowed = [peer for peer in offers if self.candidates.may_run(peer, spec)]
        else:
            allowed = self._script_hosts(spec, spec.placement, notes)
        allowed = [peer for peer in allowed if not self.capacities.missing_targets(peer, spec)]
        return [peer for peer in allowed if offers[peer].slots and offers[peer].total.covers(needs)]

    def _script_hosts(self, spec: JobSpec, placement: Placement, notes: Notes) -> list[PeerId]:
        """Return the machines on which a script may start."""
        offers = self.offers.latest
        hosts = [
            peer for peer in offers if queueing.meets(peer, offers[peer], placement, spec.owner)
        ]
        if placement.tags:
            # A machine shows its secrets only to jobs that it trusts.
            hosts = [peer for peer in hosts if self._has_same_owner(peer, spec)]
        # The default host is the machine that the placement names, or else the submitter.
        default_host = placement.on or first_leader(spec)
        is_default_host_gone = (
            default_host != self.services.me
            and default_host not in self.candidates.mesh.connected()
        )
        has_no_host = is_default_host_gone and not any(offers[peer].slots for peer in hosts)
        if has_no_host and queueing.RETURNED_NOTE not in notes:
            # The job must outlive its submitter, so any machine may take it over. If it fails there
            # for lack of a folder, it comes back (see `shared_folders.py`).
            hosts = list(offers)
        return [peer for peer in hosts if self.candidates.may_run(peer, spec)]

    def preferred(self, peers: Iterable[PeerId], held: HostedJob) -> tuple[PeerId, ...]:
        """Return those of `peers` that have not failed to start such a job, the best one first."""
        spec = held.spec
        causes = [each.why for each in restarts.read_note(held.notes).latest]
        avoids_rests = not may_repeat(SCRIPT, Cause.RESTED, causes.count(Cause.RESTED))
        submitter = first_leader(spec)
        # Jobs with the same `trial_key` need the same software and sandbox to start.
        key = trial_key(spec)

        def order(peer: PeerId) -> tuple[int, ...]:
            # A detached job avoids its submitter, whose user may switch it off. Any other job
            # prefers this machine, where it starts soonest.
            is_avoided = peer == submitter if spec.placement else peer != self.services.me
            # The criteria are in order of importance, and False or a lower number is better.
            return (
                avoids_rests and self.neighbours.tenure(peer) != Tenure.STEADY,
                is_avoided,
                self.neighbours.reluctance(peer, spec),
                not self._has_same_owner(peer, spec),
                peer not in spec.replicas,
                -self.offers.latest[peer].free_slots,
            )

        able_peers = [peer for peer in peers if not self._recent_failure(peer, key)]
        return tuple(sorted(able_peers, key=order))

    def _recent_failure(self, peer: PeerId, key: Hashable) -> _Failure | None:
        failure = self._failures.get((peer, key))
        return failure if failure and failure.until_s >= trio.current_time() else None

    def note_unable(self, peer: PeerId, spec: JobSpec, reason: str = "") -> None:
        """Record that a machine can't start the job."""
        failure = _Failure(trio.current_time() + UNABLE_S, reason or "it doesn't answer")
        self._failures.renew((peer, trial_key(spec)), failure)

    def forget_failures(self, peer: PeerId) -> None:
        """Give a machine that has connected anew a fresh chance. It may have been restarting."""
        for key in [key for key in self._failures if key[0] == peer]:
            del self._failures[key]

    def _has_same_owner(self, peer: PeerId, spec: JobSpec) -> bool:
        return self.candidates.mesh.owner_of(peer) == spec.owner


def _moment(time_s: float) -> str:
    return times.in_words(time_s, time.time())
