"""Waits, for `grid submit -d`, until another machine has shown that it could take a job over.

Copies of the job's log and files are not enough for that. A machine that has them may still lack
the job's Python or be unable to install its packages, and the job would then wait until the laptop
is opened again.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import trio

from dht.core.identity import PeerId
from grid.peer.takeover.readiness import READY
from grid.peer.takeover.replicated_run import note_startable, observed
from grid.peer.takeover.successors import Candidates, Search
from grid.protocol.job import RUNNING, JobId
from grid.protocol.messages import Prepared

if TYPE_CHECKING:
    from grid.replication.replica import Replica

STANDBY_S: Final = 60.0
"""`grid submit -d` waits this long for another machine to prepare the job. Usual packages are
installed in that time, and somebody who wants to leave is not kept waiting for much longer."""


async def until_standby(candidates: Candidates, job: JobId) -> tuple[str, list[str]]:
    """Wait until another voter is ready, none can be, the job is over, or STANDBY_S have passed.

    Returns a warning and the lines that explain it. The warning is "" if this machine may be
    closed.
    """
    held = candidates.jobs.hosted.get(job)
    if held is None or (replica := held.replica) is None:
        return "", []
    search = Search(candidates, replica, lambda peer: _observed(candidates, replica, peer))
    with trio.move_on_after(STANDBY_S):
        while held.output.outcome is None:
            await search.ask()
            if search.ready_voters:
                note_startable(replica)
                return "", []
            # Until the job has started here it may yet fail, which the user should hear now.
            if search.is_exhausted and held.state == RUNNING:
                break
            await search.pause()
    if held.output.outcome is not None:
        return "", []
    reasons = [reason["text"] for reason in search.explain()]
    if untested := search.untested_voters:
        names = candidates.jobs.names(untested)
        reasons.append(
            f"an earlier release of the grid can't be asked whether it can run the job: upgrade {names}"
        )
    return "leave this machine on: no other one has shown that it can run the job", reasons


def _observed(candidates: Candidates, replica: Replica, peer: PeerId) -> Prepared | None:
    """Judge a peer that can't be asked. It is also ready if it is running the script or tasks."""
    run, entry = candidates.jobs.running(replica.job), candidates.jobs.board.get(replica.job)
    if entry is not None and (entry.leader, entry.announcement.state) == (peer, RUNNING):
        return READY
    if run is not None and run.helpers is not None and run.helpers.is_set_up(peer):
        return READY
    return observed(replica, peer)
