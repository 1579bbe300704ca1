"""Gives a queued script a second chance if it has failed on a machine without its shared folders.

When the submitter is away, a script may start on a machine that lacks the submitter's shared
folders. Most scripts don't use them, and must not wait for a closed laptop. Nobody knows beforehand
which ones do, so we try. A script that succeeds is done. One that fails goes back to the queue
once, and then waits for a member that has the folders.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import trio

from dht.core.identity import short_id
from grid.ipc.phrases import series
from grid.peer.takeover.leader_log import YES
from grid.protocol import queueing, remarks
from grid.protocol.job import FAILED, JobSpec, Outcome
from grid.replication.state.events import Noted

if TYPE_CHECKING:
    from grid.peer.queue.placement import Placer
    from grid.peer.takeover.replicated_run import ReplicatedRun
    from grid.worker.workspace import Services

ERROR_CHARS_MAX: Final = 300
"""The line with the script's error is cut to this length."""


def lacking_here(spec: JobSpec, services: Services) -> str:
    """Name the submitter's shared folders that this machine lacks for a script, or return ""."""
    if not queueing.is_placed_script(spec):
        return ""
    return series(queueing.missing_shares(spec.placement, [each.text for each in services.shares]))


async def note_start(run: ReplicatedRun, services: Services) -> None:
    """Bring the job's remarks up to date, because its script is about to start here."""
    text = ""
    if folders := lacking_here(run.spec, services):
        text = f"the script was started on {services.name}, which doesn't share {folders}"
    events = run.log.remark(remarks.WITHOUT_SHARES, text) + run.log.remark(remarks.FAILED_ONCE, "")
    if events:
        await run.log.commit(events)


async def requeue_if_lacking(run: ReplicatedRun, outcome: Outcome, placer: Placer) -> None:
    """Return unless the job goes back to the queue. That ends the run, and cancels this call."""
    services = placer.services
    is_first_failure = (
        outcome.state == FAILED and queueing.RETURNED_NOTE not in run.replica.job_state.notes
    )
    folders = lacking_here(run.spec, services)
    if run.is_ending or not (
        is_first_failure and folders and placer.has_member_with_shares(run.spec)
    ):
        return
    output = run.execution.script_output
    lines = output.last_stderr.decode(errors="replace").splitlines() if output else []
    own_lines = [line for line in lines if line.strip() and not line.startswith("grid: ")]
    error = outcome.error or "".join(own_lines[-1:]) or f"exit status {outcome.exit_code}"
    text = (
        f"the script has failed on {services.name}, which doesn't share {folders}: "
        f"{error[:ERROR_CHARS_MAX]}. It is queued again for a machine that does. "
        f"To accept the failure and end the job, type: grid cancel {short_id(run.job)}"
    )
    run.execution.files.discard(outcome.files)
    await run.end_attempt(f"lacked {folders}")
    await run.log.commit(
        [
            Noted(queueing.RETURNED_NOTE, YES),
            *run.log.remark(remarks.WITHOUT_SHARES, ""),
            *run.log.remark(remarks.FAILED_ONCE, text),
            *run.log.notice(queueing.RETURNED_NOTE, [text]),
        ]
    )
    # A script starts only once in each term, so the job needs a new one.
    run.replica.resign()
    await trio.sleep_forever()
