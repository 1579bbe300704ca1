"""Takes the older machines out of a job of an earlier release, before this peer runs its script.

They would misread the events, tasks and results that this release makes, and any replica may become
the leader (see `grid.protocol.job_needs`). The script therefore starts here only after these steps:

1. The job's files are copied to the replicas that stay.
2. This release is added to the job's needs, so that no older machine gets a replica or a task.
3. `grid.replication.repair` removes the older replicas, and then writes the need to the log.

This happens only once the job's packages are installed here. A leader that can't run the job thus
leaves the older machines in it, and may hand the job back to one of them. If the leader dies before
the last step, it has written nothing that they can't read.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from grid.ipc.phrases import series
from grid.ipc.release import upgrade_command

if TYPE_CHECKING:
    from grid.peer.takeover.successors import Candidates
    from grid.replication.replica import Replica
    from grid.storage.copies import CopyManager

COPY_S: Final = 10.0
"""The longest time that the script waits for the job's files to reach the replicas that stay. The
files can usually be copied later too, because a removed replica deletes them only to make room.
"""


async def remove(replica: Replica, copies: CopyManager, candidates: Candidates) -> list[str]:
    """Return once no older machine can take part in the job, with the lines to tell its user."""
    if not replica.is_of_earlier_release:
        return []
    needs = replica.needs
    staying, older_names = [candidates.jobs.me], []
    for peer in replica.voters:
        if hello := candidates.mesh.hello(peer):
            if needs.is_older(hello.version):
                older_names.append(hello.name)
            else:
                staying.append(peer)
    if older_names:
        # Results are not copied, because they can be computed again.
        blobs = dict(replica.info.blobs)
        blobs.update((each.blob, each.size) for each in replica.job_state.vital_blobs())
        await copies.durable(blobs, staying, COPY_S)
    needs.add(replica.spec, [needs.own_name])
    replica.removes_older_members = True
    try:
        replica.upkeep.unpark_all()
        while replica.is_of_earlier_release:
            await replica.progress.park()
    finally:
        replica.removes_older_members = False
    if not older_names:
        return []
    return [
        f"{candidates.jobs.names([candidates.jobs.me])} leads the job with peergrid "
        f"{needs.own_release}, so the job has left {series(older_names)}. "
        f"To upgrade, type: {upgrade_command(older_names)}"
    ]
