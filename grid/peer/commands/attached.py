"""The peer's side of `grid.connect()`, with which a notebook or another program uses the grid.

Normally the peer starts a job's driver, which is the process that runs the script and makes the
calls. In an *attached* job, the driver is the user's own process. It connects to the control
socket, and that connection then carries its calls and their results.

Like any other job, an attached job is signed, and other peers run its tasks. But no peer can
restart the user's process, so no other peer keeps a copy of the job, and the job ends when the
connection closes.
"""

from __future__ import annotations

import os
import secrets
import socket
import tempfile
from contextlib import closing, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import msgspec
import trio

from dht.core.identity import PeerId
from grid.ipc import wire
from grid.ipc.control_client import ControlError, plain
from grid.packing import notebook
from grid.packing.packages.resolver import Resolver
from grid.peer.control import Call
from grid.protocol.job import (
    CANCELLED,
    FAILED,
    FINISHED,
    SESSION_SCRIPT,
    JobId,
    JobKind,
    JobSpec,
    Outcome,
    job_id,
)
from grid.scheduler.driver import serve_driver
from grid.scheduler.job_run import JobRun, Links
from grid.worker.processes.channel import ChildGone
from grid.worker.processes.environment import REFUSED, Environment
from grid.worker.processes.process import Child
from grid.worker.slots import Slots
from grid.worker.workspace import Caller, Services, Workspace

if TYPE_CHECKING:
    from grid.peer.jobs.led_jobs import LedJobs
    from grid.peer.jobs.submission import Submissions


class AttachedJob(JobRun):
    """The run of a job whose driver is at the other end of a connection to the control socket."""

    def __init__(
        self,
        job: JobId,
        spec: JobSpec,
        services: Services,
        links: Links,
        stream: trio.SocketStream,
        caller: Caller,
        key: bytes,
    ) -> None:
        super().__init__(job, spec, services, links)
        self._stream = stream
        self._caller = caller
        self._key = key
        self._attached_driver: Child | None = None

    @property
    def key(self) -> bytes:
        return self._key

    async def _run(self) -> Outcome:
        async with self.execution.opened(caller=self._caller) as tenancy:
            place = await tenancy.opened()
            self._connect(place, self._fail_for_limit)
            async with self._keeping_files(place):
                outcome = await self._serve_caller(place)
            await self.conclusion.write_if_room(outcome, self.execution)
        return outcome

    async def _serve_caller(self, place: Workspace) -> Outcome:
        scheduler, nursery = self.scheduler, self.execution.nursery
        assert scheduler is not None
        for _ in range(min(2, self._services.slots.free)):
            place.runner.start_worker()
        # `Child` polls its socket itself, so the connection is detached from trio.
        connection = socket.socket(fileno=self._stream.socket.detach())
        driver = self._attached_driver = Child("driver", connection, None)
        nursery.start_soon(driver.write)
        # The field `base_snapshot` of the setup message normally names the folder with the job's
        # submitted files. For an attached driver, it holds the path of the job's working folder
        # instead, relative to the root of the job's files.
        relative_workdir = place.setup.workdir.removeprefix(place.setup.code).strip("/")
        driver.post(
            msgspec.structs.replace(
                place.setup,
                role="driver",
                workdir=self._caller.workdir,
                base_snapshot=relative_workdir,
            )
        )
        error = await serve_driver(driver, scheduler, place, nursery, self.execution.extensions)
        if error:
            return Outcome(FAILED, None, error)
        cancelled = scheduler.ledger.has_given_up
        return Outcome(CANCELLED if cancelled else FINISHED, None if cancelled else 0)

    def printed(self, peer: PeerId, stage: int, index: int, fd: int, data: bytes) -> None:
        super().printed(peer, stage, index, fd, data)
        assert self.scheduler is not None
        if self._attached_driver is not None:
            with suppress(ChildGone):
                self._attached_driver.post(
                    wire.Printed(stage, index, self.scheduler.made_by(stage)), data
                )


async def run_attached(
    call: Call, submissions: Submissions, led: LedJobs, services: Services, *, alone: bool
) -> None:
    """Create a job for the calling process, and serve it until that process disconnects.

    `alone` means that the grid has no other peer. No other machine then has to install the
    process's packages, so no lock file is made for them. Raises ControlError or OSError if the job
    can't be created.
    """
    submissions.check_allowed()
    minor = ".".join(str(call.params["python"]).split(".")[:2])
    # A slow resolution goes on beside the session, but must not outlive it.
    with closing(Resolver(minor)) as resolver:
        await _serve(call, submissions, led, services, resolver, alone=alone)


async def _serve(
    call: Call,
    submissions: Submissions,
    led: LedJobs,
    services: Services,
    resolver: Resolver,
    *,
    alone: bool,
) -> None:
    params = call.params
    name = str(params.get("name") or "session")
    path = [str(entry) for entry in params["path"]]
    cwd = str(params["cwd"])
    works = services.slots.total > 0
    pins = f"attached:{secrets.token_hex(8)}"
    with tempfile.TemporaryDirectory(dir=services.jobs) as staging:
        tarball = Path(staging, "code.tar")
        lock, notes = await trio.to_thread.run_sync(
            partial(notebook.pack, path, resolver, tarball, alone=alone, works=works)
        )
        submission: dict[str, Any] = {
            "name": name,
            "kind": JobKind.SESSION,
            "script": SESSION_SCRIPT,
            "argv": [],
            "code": str(tarball),
            "python": resolver.python,
            "lock": lock,
            "cwd": notebook.FOLDER,
            "env": params.get("env"),
            "options": {"network": params.get("network")},
        }
        spec, signed, _, key = await submissions.accept(submission, pins)
    if lock.startswith(REFUSED):
        if not works or services.refusal(spec):
            services.store.unpin(pins)
            cause = "no other peer is connected" if alone else notes[0]
            raise ControlError(
                "usage",
                f"no machine can run this session's tasks. This one doesn't run them, and {cause}",
                "connect again once that has changed"
                + ("" if works else ", or type: grid set --work"),
            )
        if not alone:
            notes[0] += " (to try again, type grid.connect().close() and then grid.connect())"
    # If this machine's policy refuses the job, the job gets no slots (capacity for running tasks)
    # here, so all its tasks run on other peers. The driver still runs here, since it is the user's
    # own process.
    if services.refusal(spec):
        services = replace(services, slots=Slots(services.slots.pool, 0))
    stream = await call.takeover({"notes": [*plain(notes), *submissions.notes(spec, submission)]})
    try:
        environment = Environment.caller(str(params["executable"]), path, str(params["prefix"]))
        library_folders = filter(
            os.path.isabs, str(params.get("library_path", "")).split(os.pathsep)
        )
        environment = replace(
            environment, library_path=(*library_folders, *environment.library_path)
        )
        caller = Caller(environment, os.path.join(cwd, "session"), cwd)
        # The job has no replicas, but the files that its tasks store on other peers still need
        # copies.
        links = led.links(signed, spec, replicas=())
        run = AttachedJob(job_id(signed.payload), spec, services, links, stream, caller, key)
        led.start_alone(run, signed, pins)
    except OSError:
        services.store.unpin(pins)
        raise
    while run.life.outcome is None:
        await run.output.updated.park()
