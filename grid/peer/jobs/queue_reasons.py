"""Tells users why a job waits in the queue.

Any replica of a job can answer, so looking at a dormant job doesn't wake it.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from dht.core.identity import PeerId
from grid.ipc.answers.jobs import Reason
from grid.ipc.phrases import plural
from grid.protocol import queueing
from grid.protocol.lifecycle import Phase
from grid.scheduler.obstacles import in_words

if TYPE_CHECKING:
    from grid.peer.job_registry import HostedJob, JobRegistry
    from grid.scheduler.obstacles import Machines


def why_queued(held: HostedJob, jobs: JobRegistry, machines: Machines) -> list[Reason]:
    """Return the reasons why a job without processes waits."""
    if held.life.phase is Phase.AWAITING_DEPENDENCIES:
        texts = [
            f"the job waits for {dependency.label} to end"
            for dependency in held.pending_dependencies()
        ]
        return [Reason("dependency", text) for text in texts]
    needs = queueing.needs_of(held.spec)
    wanted = in_words(needs)
    if not (suitable := machines.suitable(needs)):
        text = f"the job waits for a machine with {wanted or 'slots'}"
        return [Reason("no-machine", text), *machines.why_none(needs)]
    home = PeerId(held.spec.placement.on) if held.spec.placement else None
    if home in suitable:
        suitable = [home]
    # A job that asks for more cores than a machine has takes all of them.
    occupancies = filter(None, map(machines.occupancies.get, suitable))
    cpus = needs.within(max(occupancy.slots for occupancy in occupancies)).cpus
    text = "the job waits for " + ("a free slot" if cpus == 1 else f"{cpus} free slots")
    if wanted:
        text += f" with {wanted}"
    if home in suitable:
        text += f" on {machines.name(home)}"
    if ahead := jobs.count_ahead(held):
        text += f", behind {plural(ahead, 'job')}"
    return [Reason("busy", text), *machines.why_taken(suitable)]
