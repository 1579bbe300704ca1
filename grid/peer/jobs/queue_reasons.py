"""Tells users why a job waits in the queue, for `grid explain`.

An example is "the job waits for 4 free slots on desk, behind 2 jobs". A queued job is often
dormant, which means that its Raft group is closed. The reasons therefore need no leader: any peer
that stores the job's log can compute them without reopening the group.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from dht.core.identity import PeerId
from grid.ipc.answers.jobs import Reason
from grid.ipc.phrases import plural, series
from grid.protocol import queueing
from grid.protocol.job import JobSpec
from grid.protocol.lifecycle import Phase
from grid.scheduler.obstacles import in_words

if TYPE_CHECKING:
    from grid.peer.hosted_job import HostedJob
    from grid.peer.job_registry import JobRegistry
    from grid.scheduler.obstacles import Machines

DEPENDENCY_LINES_MAX: Final = 3
"""More jobs of `--after`, as of a sweep, share one reason, which names this many."""


def may_start_anyway(spec: JobSpec) -> bool:
    """Return False if `grid start` can't help a job whose machines are all off or resting.

    It lets a job go without its GPUs, memory and tags, and runs a script on the job's leader. A
    command that asks for none of these still needs a working machine, and any would have fitted it.
    """
    return not spec.is_batch or bool(in_words(queueing.needs_of(spec)))


def why_queued(held: HostedJob, jobs: JobRegistry, machines: Machines) -> list[Reason]:
    """Return the reasons why a job has not started.

    It waits for the jobs of `--after`, or else for a suitable machine to exist, or else for free
    slots on such a machine.
    """
    if held.life.phase is Phase.AWAITING_DEPENDENCIES:
        labels = [dependency.label for dependency in held.pending_dependencies(most=None)]
        if len(labels) > DEPENDENCY_LINES_MAX:
            labels = [series(labels, DEPENDENCY_LINES_MAX)]
        texts = [f"the job waits for {label} to end" for label in labels]
        return [Reason("dependency", text) for text in texts]
    needs = queueing.needs_of(held.spec)
    needs_text = in_words(needs)
    if not (suitable := machines.suitable(needs)):
        text = f"the job waits for a machine with {needs_text or 'slots'}"
        return [Reason("no-machine", text), *machines.why_none(needs)]
    assigned_peer = PeerId(held.spec.placement.on) if held.spec.placement else None
    if assigned_peer in suitable:
        suitable = [assigned_peer]
    # A job that asks for more cores than a machine has takes all of them.
    occupancies = filter(None, map(machines.occupancies.get, suitable))
    cpus = needs.within(max(occupancy.slots for occupancy in occupancies)).cpus
    text = "the job waits for " + ("a free slot" if cpus == 1 else f"{cpus} free slots")
    if needs_text:
        text += f" with {needs_text}"
    if assigned_peer in suitable:
        text += f" on {machines.name(assigned_peer)}"
    if ahead := jobs.count_ahead(held):
        text += f", behind {plural(ahead, 'job')}"
    outside = *machines.why_withheld(needs), *machines.why_full(needs)
    return [Reason("busy", text), *outside, *machines.why_taken(suitable)]
