"""Lists the features that take part in running a job, such as checkpoints, actors and `--reuse`.

Each feature is an `Extension` (see `extension.py`), whose hooks the job's leader calls in the order
of this list. Here, `place` is the job's workspace on this machine, `replica` is this peer's copy of
the job's log, and `copies` keeps the job's blobs on other peers.
"""

from __future__ import annotations

from contextlib import AbstractContextManager
from typing import TYPE_CHECKING

import trio

from grid.protocol.reports import trace
from grid.scheduler.actors.keeping import ActorKeeping
from grid.scheduler.checkpoints import Checkpoints, LoggedCheckpoints
from grid.scheduler.extension import Extension, Run
from grid.scheduler.program_checkpoints import ProgramCheckpoints
from grid.scheduler.recorder import EventRecorder
from grid.scheduler.scheduler import Scheduler
from grid.scheduler.task_checkpoints import TaskCheckpoints

if TYPE_CHECKING:
    from grid.protocol.job import JobId
    from grid.scheduler.output.driver_output import DriverOutput
    from grid.worker.workspace import Services, Workspace


def start_extensions(
    scheduler: Scheduler,
    place: Workspace,
    nursery: trio.Nursery,
    run: Run | None = None,
    output: DriverOutput | None = None,
) -> list[Extension]:
    """Start the extensions of a job that has no tasks yet. The caller starts their `tasks`.

    `run` is None under `python job.py`, and `output` is None if the job has no log.
    """
    replica, copies = (run.replica, run.copies) if run is not None else (None, None)
    checkpoints = (
        LoggedCheckpoints(scheduler, place, copies, replica, output)
        if copies is not None and replica is not None and output is not None
        else Checkpoints(scheduler, place, copies)
    )
    notes = replica.job_state.notes if replica is not None else {}
    programs = None
    if place.runner.is_resumable and run is not None:
        programs = ProgramCheckpoints(scheduler, place, nursery, run.copies, notes, run.end_shell)
    extensions: list[Extension] = [
        scheduler.tracer.start(place.data.lane, copies if replica is not None else None),
        checkpoints,
        ActorKeeping(scheduler, scheduler.actors, place.data, nursery, checkpoints.free, run),
        programs or TaskCheckpoints(scheduler, place.data, nursery, copies, notes),
    ]
    if run is None:
        return extensions
    if output is not None:
        extensions.append(output.start(dict(run.spec.env).get("TZ", "UTC")))
    # These are imported late, so that `python job.py`, which has returned above, starts sooner.
    from grid.scheduler.history.compactor import Compactor
    from grid.scheduler.replay.draws import RecordedDraws
    from grid.scheduler.reuse.start import Reuse
    from grid.scheduler.verify.gate import VerifyReport

    if isinstance(recorder := scheduler.recorder, EventRecorder):
        store = place.data.store
        extensions.append(Compactor(run, recorder, scheduler.ledger, store, checkpoints.free))
        extensions.append(RecordedDraws(place, recorder, notes))
    return [
        *extensions,
        Reuse(scheduler, place, nursery, run, programs.inherit if programs else None),
        VerifyReport(lambda: scheduler.gate),
    ]


def around_run(services: Services, job: JobId) -> AbstractContextManager[object]:
    """Return a context manager that records in the job's trace for how long this peer leads it."""
    return services.lane(job).during(trace.LEAD)
