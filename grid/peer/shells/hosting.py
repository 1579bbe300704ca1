"""On the machine that runs a program, decides who may enter it, and connects them to its sandbox.

Nobody gains a right by entering. The host relies only on the certificate that the user's machine
has proved in its handshake, and on the job's signed spec. It repeats its checks for as long as a
connection is open.
"""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Final, TypeAlias

import trio
from msgspec.structs import replace

from dht.core.identity import PeerId
from dht.core.membership import Certificate, Role
from grid.ipc.control_client import ControlError
from grid.peer.shells.copying import End, copy_both_ways
from grid.peer.shells.locating import Locating, not_running
from grid.protocol.job import JobId, JobSpec, why_nobody_enters
from grid.protocol.messages import Enter
from grid.protocol.policy import Refusal
from grid.protocol.traits import Trait
from grid.worker.processes.fork_server import WorkerStartError

if TYPE_CHECKING:
    from grid.peer.policy.access import Access
    from grid.peer.wiring import Wiring
    from grid.transport.streams import Stream
    from grid.worker.processes.shell_server import ShellServer
    from grid.worker.workspace import Services, Workspace

CONNECT_S: Final = 10.0
"""The time that a shell server gets to answer. A shell job may still be restoring its files."""
RECHECK_S: Final = 1.0
"""The interval at which an open connection's right is checked again."""
NO_LISTENER: Final = "no-listener"
"""The code of the error for a port on which nothing listens."""

Carry: TypeAlias = Callable[[End], Awaitable[bool]]
"""Copies bytes between the user's connection and the job, as `copy_both_ways` does."""


@dataclass
class Hosting:
    """Lets owners into the jobs that run on this machine."""

    services: Services
    access: Access
    locating: Locating

    def declare(self, wiring: Wiring) -> None:
        """Serve the streams that other machines open."""
        wiring.stream(Enter, self._serve)

    async def _serve(self, peer: PeerId, request: Enter, stream: Stream) -> None:
        async with self.entered(stream.hello.chain[-1], request) as carry:
            stream.accept()
            await carry(stream)

    @contextlib.asynccontextmanager
    async def entered(self, user: Certificate, request: Enter) -> AsyncIterator[Carry]:
        """Connect the machine with the certificate `user` to a job here. Raises ControlError."""
        job = JobId(request.job)
        workspaces = self.services.workspaces_of(job)
        if not workspaces or (spec := workspaces[0].spec) is None:
            raise not_running(job, request.task)
        self._check(user, spec)
        if request.installs and Trait.SHELLS in spec.needs:
            # This import would slow down every start of the peer.
            from grid.peer.shells import installing

            yield partial(installing.serve, self.services, workspaces[-1])
            return
        connection = server = None
        gone = OSError, trio.ClosedResourceError, WorkerStartError
        with trio.move_on_after(CONNECT_S), contextlib.suppress(*gone):
            if found := await _server_of(workspaces, request):
                connection, server = await found.connect(request.port), found
        if server is None:
            raise not_running(job, request.task)
        if connection is None:
            raise ControlError(
                NO_LISTENER,
                f"nothing listens on port {request.port} in {spec.name} on {self.services.name}",
                "start the server in the job, or name another port",
            )

        def count(size: int, is_input: bool) -> None:
            if request.port:
                server.forwarded_bytes += size
            elif is_input:
                server.input_bytes += size

        async def carry(stream: End) -> bool:
            is_whole = False
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._end_if_refused, user, spec, nursery.cancel_scope)
                is_whole = await copy_both_ways(stream, connection, count)
                nursery.cancel_scope.cancel()
            return is_whole

        with connection.socket:
            yield carry

    def _check(self, user: Certificate, spec: JobSpec) -> None:
        """Raise ControlError unless the machine with this certificate may enter the job."""
        if user.owner != spec.owner:
            owner = self.access.jobs.owners.label(spec.owner.hex(), spec.owner_name)
            raise ControlError(
                "not-owner",
                f"the job is {owner}'s, and only that owner's machines may enter it",
                "if this machine is yours too, join it with: grid invite --same-owner",
            )
        if not user.roles & Role.SUBMIT:
            text = "this machine's membership doesn't let it submit jobs, or enter them"
            raise ControlError("role", text, "use the machine that submitted the job")
        # A trusted job may run without a sandbox, or read the host's secrets. Whoever enters it
        # must have been able to submit such a job.
        as_submitted_by_user = replace(spec, submitter=user.key)
        if self.access.trusts(spec) and not self.access.trusts(as_submitted_by_user):
            raise ControlError(
                Refusal.TRUST.value,
                f"{self.services.name} trusts the job, but not this machine",
                f"on {self.services.name}, type: {Refusal.TRUST.remedy(as_submitted_by_user)}",
            )
        if refusal := why_nobody_enters(spec):
            raise ControlError("refused", *refusal)

    async def _end_if_refused(
        self, user: Certificate, spec: JobSpec, scope: trio.CancelScope
    ) -> None:
        """Cancel `scope` if the host's trust changes. A revocation closes the whole connection."""
        with contextlib.suppress(ControlError):
            while not self.access.refusal(spec):
                self._check(user, spec)
                await trio.sleep(RECHECK_S)
        scope.cancel()


async def _server_of(workspaces: list[Workspace], request: Enter) -> ShellServer | None:
    """Return the shell server beside the script or the task, or None if that doesn't run here."""
    for workspace in reversed(workspaces):
        processes = workspace.processes
        if request.task is None:
            for child in processes.children:
                if child.role == "driver":
                    return await processes.shell_beside(child, lambda: True)
        elif worker := workspace.runner.worker_of(request.task):
            find = partial(workspace.runner.worker_of, request.task)
            return await processes.shell_beside(worker.child, find)
    return None
