"""Takes the machines of releases before 0.10.0 out of an older job, before this peer runs it.

A job that this release accepts needs `features.MINIMUM_VERSION` from the start. A job that an
earlier release has accepted may have older replicas and helpers. They would misread the events,
tasks and results that this release makes, and any replica may become the leader. The script
therefore starts here only after these steps:

1. The job's files are copied to the replicas that stay.
2. The minimum version is added to the job's needs, so that no older machine gets a replica or a
   task.
3. `grid.replication.repair` removes the older replicas, and then writes the need to the log.

This happens only once the job's packages are installed here. A leader that can't run the job thus
leaves the older machines in it, and may hand the job back to one of them. If the leader dies before
the last step, it has written nothing that they can't read.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from grid.ipc import release
from grid.protocol import features

if TYPE_CHECKING:
    from grid.peer.takeover.successors import Candidates
    from grid.replication.replica import Replica
    from grid.storage.copies import CopyManager

COPY_S: Final = 10.0
"""The longest time that the script waits for the job's files to reach the replicas that stay. The
files can usually be copied later too, because a removed replica deletes them only to make room.
"""


async def enforce(replica: Replica, copies: CopyManager, candidates: Candidates) -> list[str]:
    """Return once no older machine can take part in the job, with the lines to tell its user."""
    if replica.has_minimum_version:
        return []
    me = candidates.jobs.me
    mesh = candidates.mesh
    state = replica.job_state
    staying = [
        peer
        for peer in replica.voters
        if peer == me or mesh.supports(peer, features.MINIMUM_VERSION)
    ]
    older = [peer for peer in replica.voters if peer not in staying and mesh.hello(peer)]
    if older:
        # Results are not copied, because they can be computed again.
        blobs = dict(replica.info.blobs)
        blobs.update((each.blob, each.size) for each in state.vital_blobs())
        await copies.durable(blobs, staying, COPY_S)
    replica.needs.add(replica.spec, [features.MINIMUM_VERSION])
    replica.upkeep.unpark_all()
    while not replica.has_minimum_version:
        await replica.progress.park()
    if not older:
        return []
    here = candidates.jobs.names([me])
    lines = [
        f"{here} now leads the job, so machines before {release.MINIMUM_VERSION} have left it. "
        "To let them take part again, update peergrid there"
    ]
    if len(staying) == 1:
        lines.append(f"keep {here} awake until another machine is upgraded (see: grid status)")
    return lines
