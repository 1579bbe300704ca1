"""Serves the connections over which the processes in a shell job make calls.

`grid.peer.shell_calls` explains what is at their other end. To this peer, each connection is one
more worker of the job, whose task waits for its nested calls for ever. It therefore gets no tasks,
takes no slot, and can ask for nothing that the job's other workers can't. Ending such a worker, as
when the job's leader changes, only closes its connection.
"""

from __future__ import annotations

import contextlib
import importlib.util
import os
import socket
from typing import TYPE_CHECKING, Final

import trio

from grid.ipc import terminal
from grid.worker.processes.environment import base_python
from grid.worker.processes.process import Child
from grid.worker.worker_handle import WorkerHandle

if TYPE_CHECKING:
    from grid.worker.runner import TaskRunner

CONNECTIONS_MAX: Final = 64
"""The most processes in one shell that use the grid at once."""
IN_TRANSIT_S: Final = 5.0
"""We keep the far end of a connection open for this long, because macOS may flush a socket in
transit that no process has open. Until we close it, we can't notice that its caller has died.
"""
# fmt: off
SCHEDULER_MODULES: Final = (
    "_cffi_backend", "attr", "attrs", "blake3", "cloudpickle", "dht", "fsspec", "grid", "idna",
    "msgspec", "nacl", "outcome", "psutil", "sniffio", "sortedcontainers", "sqlglot", "trio",
    "typing_extensions",
)
"""The embedded grid imports these. A shell gets them, and none of the peer's other packages."""
# fmt: on


def scheduler_files() -> list[str]:
    """Return this peer's Python, followed by the paths of `SCHEDULER_MODULES`."""
    specs = filter(None, map(importlib.util.find_spec, SCHEDULER_MODULES))
    origins = (os.path.realpath(spec.origin) for spec in specs if spec.origin)
    return [base_python(), *(origin.removesuffix("/__init__.py") for origin in origins)]


async def serve(runner: TaskRunner, shell: WorkerHandle) -> None:
    """Keep one connection ready in the server of the worker `shell`, until that has exited."""
    async with trio.open_nursery() as nursery:
        callers: list[WorkerHandle] = []
        async with trio.open_nursery() as offering:
            offering.start_soon(_offer, runner, shell, callers, nursery)
            await shell.child.exited.wait()
            offering.cancel_scope.cancel()
        for caller in callers:
            caller.end("dropped")


async def _offer(
    runner: TaskRunner, shell: WorkerHandle, callers: list[WorkerHandle], nursery: trio.Nursery
) -> None:
    server = shell.child.shell
    assert server is not None, "a shell's worker has no server"
    with contextlib.suppress(OSError, trio.ClosedResourceError):
        while True:
            ours, theirs = socket.socketpair()
            with ours, theirs:
                await server.order(terminal.OFFER_CALLS, 0, [theirs.fileno()])
                with trio.move_on_after(IN_TRANSIT_S):
                    await trio.lowlevel.wait_readable(ours)
                theirs.close()
                await trio.lowlevel.wait_readable(ours)
                callers[:] = [caller for caller in callers if not caller.gone]
                if len(callers) < CONNECTIONS_MAX:
                    callers.append(_admit(runner, shell, ours.dup(), nursery))


def _admit(
    runner: TaskRunner, shell: WorkerHandle, connection: socket.socket, nursery: trio.Nursery
) -> WorkerHandle:
    child = Child("caller", connection, None)

    def disconnect() -> None:
        child.close()
        child.on_exit(0)

    child.on_fork(0, disconnect, lambda grace_s: None)
    caller = WorkerHandle(child, next(runner.supervisor.tokens))
    caller.blocked = caller.has_nested_calls = True
    caller.post(runner.setup_for_caller(shell))
    nursery.start_soon(child.write)
    nursery.start_soon(runner.supervisor.serve_worker, caller, None)
    return caller
