"""Gives a queued script a second chance if it has failed on a machine without its shared folders.

When the submitter is away, a script may start on a machine that lacks the submitter's shared
folders. Most scripts don't use them, and must not wait for a closed laptop. Nobody knows beforehand
which ones do, so we try. A script that succeeds is done. One that fails goes back to the queue
once, and then waits for a member that has the folders. Commands get the same chance one by one,
from the job's leader (see `grid.scheduler.helpers.retries`). A job that is known to need a folder
never runs without it (see `grid.packing.shared_links`).
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from grid.ipc.attempts import SCRIPT, Cause, may_repeat
from grid.ipc.phrases import last_line, series
from grid.peer.takeover.leader_log import YES
from grid.protocol import queueing, remarks
from grid.protocol.job import FAILED, JobSpec, Outcome
from grid.replication.state.events import Noted
from grid.scheduler.resigning import restart_script

if TYPE_CHECKING:
    from grid.peer.queue.placement import Placer
    from grid.peer.takeover.replicated_run import ReplicatedRun


def lacking_here(spec: JobSpec, placer: Placer) -> str:
    """Name the shared folders that this machine lacks for a script, or return ""."""
    if not spec.is_placed_script:
        return ""
    return series(placer.capacities.missing_shares(placer.services.me, spec))


async def note_start(run: ReplicatedRun, placer: Placer) -> None:
    """Bring the job's remarks up to date, because its script is about to start here."""
    if not run.spec.is_placed_script:
        return
    text = ""
    if folders := lacking_here(run.spec, placer):
        text = f"the script was started on {placer.services.name}, which doesn't share {folders}"
    await _set_remarks(run, text)


async def note_end(run: ReplicatedRun, placer: Placer) -> None:
    """Bring the remarks of a batch job up to date, because all its commands have ended."""
    if not run.spec.is_batch or run.scheduler is None or run.is_ending:
        return
    machines = [peer for peer, tally in run.scheduler.tallies.items() if tally.done]
    lacking = {peer: placer.capacities.missing_shares(peer, run.spec) for peer in machines}
    names = [placer.services.name_of(peer) for peer in machines if lacking[peer]]
    folders = sorted({folder for missing in lacking.values() for folder in missing})
    text = (
        f"commands ran on {series(names)}, without the shared folders {series(folders)}"
        if names
        else ""
    )
    await _set_remarks(run, text)


async def _set_remarks(run: ReplicatedRun, absent_folders: str) -> None:
    events = run.log.remark(remarks.WITHOUT_SHARES, absent_folders)
    events += run.log.remark(remarks.FAILED_ONCE, "")
    if events:
        await run.log.commit(events)


async def requeue_if_lacking(run: ReplicatedRun, outcome: Outcome, placer: Placer) -> None:
    """Return unless the job goes back to the queue. That ends the run, and cancels this call."""
    services = placer.services
    if outcome.state != FAILED or run.is_ending:
        return
    folders = lacking_here(run.spec, placer)
    times = 2 if queueing.RETURNED_NOTE in run.replica.job_state.notes else 1
    has_better_machine = folders and placer.has_member_with_shares(run.spec)
    if not (has_better_machine and may_repeat(SCRIPT, Cause.SHARES_MISSING, times)):
        return
    output = run.execution.script_output
    said = last_line(output.last_stderr) if output else ""
    error = outcome.error or said or f"exit status {outcome.exit_code}"
    text = remarks.failed_once(run.job, "the script", services.name, folders, error)
    run.execution.files.discard(outcome.files)
    await run.note_end(f"lacked {folders}")
    await run.log.commit(
        [
            Noted(queueing.RETURNED_NOTE, YES),
            *run.log.remark(remarks.WITHOUT_SHARES, ""),
            *run.log.remark(remarks.FAILED_ONCE, text),
            *run.log.notice(queueing.RETURNED_NOTE, [text]),
        ]
    )
    await restart_script(run.replica)
