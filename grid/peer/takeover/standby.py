"""Makes `grid submit -d` wait until another machine has shown that it could take a job over.

`-d` leaves the job running in the background, so the user may switch the machine off as soon as the
command returns. Copies of the job's log and files don't make that safe. A machine with such copies
might still lack the job's version of Python, or be unable to install the job's packages. The job
would then stall until the submitting machine is back.

A voter is a voting member of the job's Raft group. Only a voter can become the job's leader. This
module therefore asks other machines to prepare the job (see `successors.py`) until another voter
reports that it is ready. To prepare a job, a machine installs the job's packages and tries to start
a worker process.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import trio

from grid.peer.takeover.leader_log import note_startable
from grid.peer.takeover.replicated_run import ReplicatedRun
from grid.peer.takeover.successors import Candidates, Search
from grid.protocol.job import RUNNING, JobId
from grid.protocol.lifecycle import WAITING
from grid.replication.placement import Tenure, tenure

if TYPE_CHECKING:
    from grid.replication.replica import Replica

STANDBY_S: Final = 60.0
"""The time that `grid submit -d` waits for another machine to prepare the job. It is long enough to
install typical packages, but does not hold the user up for long.
"""


async def until_standby(candidates: Candidates, job: JobId) -> tuple[str, list[str]]:
    """Wait until another voter is ready to take the job over.

    The wait also ends if no voter can become ready, if the job ends, or after `STANDBY_S`. Return a
    warning and the lines that explain it. The warning is "" if this machine may be switched off.
    """
    hosted = candidates.jobs.hosted_job(job)
    if hosted is None or (replica := hosted.replica) is None:
        return "", []
    search = Search(candidates, replica)
    with trio.move_on_after(STANDBY_S):
        while hosted.life.outcome is None:
            await search.ask()
            if search.ready_voters:
                note_startable(replica)
                return _warning_if_all_borrowed(candidates, replica), []
            # Even if no candidate is left, wait until the job has started on this machine. If the
            # start fails, the user then sees the error. A queued job may not start for days.
            run = candidates.jobs.run_of(job)
            cannot_start_here = isinstance(run, ReplicatedRun) and run.awaits_machine
            is_waiting = hosted.life.phase in WAITING and not cannot_start_here
            if search.is_exhausted and (hosted.life.state == RUNNING or is_waiting):
                break
            await search.pause()
    if hosted.life.outcome is not None:
        return "", []
    reasons = [reason.text for reason in search.explain()]
    return "leave this machine on: no other machine has shown that it can run the job", reasons


def _warning_if_all_borrowed(candidates: Candidates, replica: Replica) -> str:
    """Return a warning if each other voter will leave the grid at a set time, or else ""."""
    hellos = [candidates.mesh.hello(peer) for peer in replica.voters if peer != candidates.jobs.me]
    if any(hello and tenure(hello.info) != Tenure.BORROWED for hello in hellos):
        return ""
    return (
        "leave this machine on: the other machines with a copy joined with --until, and will leave"
    )
