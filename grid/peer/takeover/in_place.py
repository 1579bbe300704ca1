"""Takes over the folder of a job with `--in-place`, before a new leader starts the job's script.

Such a job works directly in a folder that its machines share, for example over NFS. They coordinate
through the job's *marker* in that folder, where each machine at work keeps renewing a lease (see
`grid.worker.in_place`).

The job's log says which tasks are done, but their files are not in the log. A recorded result may
therefore be used only if the task's files are sure to be still in the folder:

- A Python script runs again from its first line, and may begin by clearing its output folder. It
  never gets recorded results. All machines stop, the recorded results are dropped, and all tasks
  run again.
- The script of a batch job touches no file, so finished commands stay finished, and running ones go
  on. The exception is a folder in which another leader has worked without this log knowing.

That exception arises in a network partition, where each side may continue the job with its own log,
and both may reach the folder. Say our log has command 7 as finished, but the other side has since
begun it again and left its output half written. To detect this, each new leader writes a random
name both to the folder (`LAST_RUN`) and to its log. If the next leader finds that the two differ,
it drops the log's results. The folder's own records then say which commands have finished
(`grid.api.commands.records`).

If both leaders want the folder at once, one that lacks the job's majority waits for the other to
stop (`await_other_leaders`). One that has the majority takes the folder (`take_folder`).
"""

from __future__ import annotations

import secrets
from typing import TYPE_CHECKING, Final

import trio

from dht.core.identity import PeerId
from grid.protocol import limits
from grid.protocol.traits import Trait
from grid.replication.state.events import Restarted
from grid.scheduler.resigning import restart_script
from grid.scheduler.tasks.fence import Fence
from grid.worker.in_place.marker import LAST_RUN, Marker

if TYPE_CHECKING:
    from grid.protocol.job import JobSpec
    from grid.replication.replica import Replica
    from grid.scheduler.scheduler import Scheduler
    from grid.worker.in_place.lease import FolderLease

NAME_BYTES: Final = 16
"""The length of the random name of a run."""
QUIET_S: Final = 5.0
"""A leader's lease counts as abandoned if its time has not changed for this long. Some file
systems keep times in steps of two seconds.
"""
OTHER_LEADER: Final = (
    "the job waits, because an unreachable machine is still running it in its folder. "
    "Nothing needs to be done: the wait ends when that machine stops or is reachable again"
)
ENDED_ELSEWHERE: Final = (
    "the job's marker is gone, so the job has probably ended on the machines that can't be "
    "reached. Its outcome is shown when they are back"
)
RESTARTED: Final = (
    "the job's leader has changed. The job works in place, where its files may have changed too, "
    "so it starts from the beginning and all its tasks run again. No action is needed, unless a "
    "second run over the same files does harm"
)


def always_starts_afresh(spec: JobSpec) -> bool:
    """Return True for a job in which no result may outlast a change of leader."""
    return spec.in_place is not None and not spec.is_batch


async def await_other_leaders(marker: Marker, me: bytes = b"") -> None:
    """Wait for as long as another leader renews its lease. Raises FolderError."""
    lease_times: dict[str, int] = {}
    changed_s = trio.current_time()
    while leaders := [
        lease.name for lease in await marker.holders() if lease.leads and lease.peer != me
    ]:
        # `read` returns a file's content and its time. Times are compared only with their earlier
        # values, because the file server's clock may differ from this machine's.
        new_times = {name: (await marker.read(name))[1] for name in leaders}
        if new_times != lease_times:
            lease_times = new_times
            changed_s = trio.current_time()
        elif trio.current_time() > changed_s + QUIET_S:
            return
        await trio.sleep(limits.HEARTBEAT_S)


async def take_folder(
    replica: Replica, scheduler: Scheduler, lease: FolderLease, nursery: trio.Nursery
) -> None:
    """Return once the script may start, and guard its tasks from then on. Raises FolderError.

    If the log's results have to be dropped, this peer logs that and resigns, which cancels the
    call. The script then starts in the next term.
    """
    # 1. Account for every machine that may be writing. A roll call revokes the lease of each one
    # that doesn't answer, or all leases with `starts_afresh`, and waits until they have stopped.
    fence = Fence(scheduler, lease)
    recorder = scheduler.recorder
    starts_afresh = always_starts_afresh(replica.spec)
    await fence.roll_call(starts_afresh)
    # 2. If the folder's last run is not the one in our log, stop all machines after all.
    last_run, _ = await lease.marker.read(LAST_RUN, NAME_BYTES)
    if last_run != replica.job_state.notes.get(LAST_RUN, b""):
        starts_afresh = True
        await fence.roll_call(starts_afresh)
    run_name = secrets.token_bytes(NAME_BYTES)
    await lease.marker.write(LAST_RUN, run_name)
    # 3. Drop the log's results if needed, by appending the event `Restarted`. There is a replayer
    # only if the log has results from an earlier leader.
    must_drop = starts_afresh and scheduler.replayer is not None
    if must_drop:
        # Warn the user, unless the folder's records will keep finished commands from running again.
        if Trait.RECORDS not in replica.spec.needs:
            recorder.tell(f"restarted {replica.term}", RESTARTED)
        recorder.record(Restarted())
    # The run's name must follow `Restarted` in the log. After a crash between the two, a matching
    # name would otherwise make the next leader trust the old results.
    recorder.note(LAST_RUN, run_name, is_urgent=True)
    if must_drop:
        # This scheduler has loaded the old results, so hand over to ourselves in a new term.
        await recorder.try_flush()
        await restart_script(replica, [PeerId(replica.raft.node.peer)])
    nursery.start_soon(fence.run)
