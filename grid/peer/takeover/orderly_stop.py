"""Stops the programs of a job that this peer leads, so that they can save their state first.

A *program* is a command of a batch job, or a script that has made no call. Its processes get
SIGTERM, and SIGKILL after a grace period (see `grid.worker.stopping`). Any other script loses
nothing if it is killed at once, because the job's log has the results of its calls.
"""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Final

import trio

from dht.core.identity import PeerId
from grid.ipc import wire
from grid.peer.asking import for_each, try_request
from grid.protocol.job import grace_of
from grid.protocol.messages import Nothing, StopCommands
from grid.worker import stopping
from grid.worker.processes.channel import ChildGone
from grid.worker.runner import stop_commands

if TYPE_CHECKING:
    from grid.scheduler.job_run import JobRun
    from grid.scheduler.scheduler import Scheduler
    from grid.scheduler.script import Script
    from grid.transport.mesh import Mesh
    from grid.worker.workspace import Services

LAST_OUTPUT_S: Final = 5.0
"""The time for the last output of a stopped script to be recorded."""


def running_script(run: JobRun) -> Script | None:
    """Return the process of the job's script, if it runs."""
    script = run.script
    return script if script is not None and not script.driver.exited.is_set() else None


async def stop_script(run: JobRun, services: Services) -> bool:
    """Stop the job's script if it is a program, and return True once it is gone."""
    script, served = running_script(run), run.execution.served
    if script is None or not script.is_independent:
        return False
    reservation = services.slots.reservations.by_job.get(run.job)
    lease = reservation.lease if reservation else None
    is_urgent = partial(services.slots.keeps_owner_waiting, lease)
    stop = stopping.OrderlyStop(services.slots, grace_of(run.spec), is_urgent, script.terminate)
    await stop.wait(lambda: not script.driver.exited.is_set())
    script.driver.kill("stopped")
    with trio.move_on_after(LAST_OUTPUT_S):
        await served.wait()
    return True


async def stop_job(run: JobRun, services: Services, mesh: Mesh) -> None:
    """Stop all programs of a job that is being ended, and wait until it has what they have left."""
    if await stop_script(run, services) or not run.spec.is_batch:
        return
    script, scheduler, served = running_script(run), run.scheduler, run.execution.served
    if script is None or scheduler is None:
        return

    async def stop_on(peer: PeerId) -> None:
        if peer == services.me:
            runners = [place.runner for place in services.workspaces_of(run.job)]
            await stop_commands(runners, keeps_output=True)
        elif mesh.hello(peer):
            limit_s = stopping.limit_s(grace_of(run.spec), scheduler.runner.is_resumable)
            await try_request(mesh, peer, StopCommands(run.job), limit_s, Nothing)

    await for_each(stop_on, [*dict.fromkeys([services.me, *scheduler.claims.peers()])])
    with trio.move_on_after(stopping.DELIVERY_S), suppress(ChildGone):
        script.driver.post(wire.Stop(keeps_output=True))
        await _cancel_rest(scheduler, served)
        await served.wait()


async def _cancel_rest(scheduler: Scheduler, served: trio.Event) -> None:
    """Cancel the commands that have not run. The job's script then prints what it has, and exits.

    Under `--jobs`, it may have yet to send the next command.
    """
    while not (scheduler.unsettled or served.is_set()):  # noqa: ASYNC110
        await trio.sleep(stopping.LOOK_S)
    for stage in list(scheduler.ledger.live):
        scheduler.cancel(stage.index, 0, -1)
