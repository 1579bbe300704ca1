"""Starts a job's script and serves its requests, on the peer that leads the job.

The *driver* is the process that runs the script. It talks to the peer over a local channel, in the
frames that `grid.ipc.wire` defines. `serve_driver` reads these frames, and passes each one to its
handler:

- Calls, such as `grid.map`, go to the scheduler through a `Producer`. A `Stage` frame opens a group
  of tasks, and `Page` frames bring their arguments, inline or in a file.
- Requests for files and blobs go to the job's storage.
- Other requests go to the extension that declares them (see `extension.py`).

`place` is the job's workspace on this machine, which has its folders, blobs and processes.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import signal
from collections.abc import Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Final

import msgspec
import trio

from grid.ipc import wire
from grid.ipc.phrases import format_size
from grid.platform import resources
from grid.platform.memory import has_memfd
from grid.protocol import limits
from grid.protocol.errors import RefusedError
from grid.scheduler.extension import Extension, RequestHandler
from grid.scheduler.producer import PROTOCOL_HINT, Producer, post_body
from grid.worker import thread_limits

if TYPE_CHECKING:
    from grid.protocol.job import JobSpec
    from grid.scheduler.scheduler import Scheduler
    from grid.scheduler.script import Script
    from grid.storage.payload import Payload
    from grid.worker.processes.pool import Child
    from grid.worker.workspace import Workspace

WORKSPACE_REQUESTS: Final = wire.Put, wire.Fetch, wire.OpenInput, wire.ListInputs, wire.CountSlots
"""The requests that leave no trace in the job's log."""
STORAGE_REQUESTS: Final = *WORKSPACE_REQUESTS, wire.Files
"""The requests that the job's storage answers, unless an extension declares them."""
_UNLOGGED: Final = wire.Ready, wire.Print, wire.Unlink, wire.FindPrinted
"""The other messages that leave no trace in the job's log."""
_MALFORMED_FRAME: Final = (
    "the driver broke the protocol: it sent a malformed frame. Unless the script writes to "
    "file descriptors that it did not open, this is a bug in peergrid: please report it"
)


async def start_driver(place: Workspace, spec: JobSpec) -> tuple[Child, list[int]]:
    """Start the script. Return its process, and the reading ends of its stdout and stderr pipes."""
    stdin_fd = None
    # The child gets copies of `child_fds`. The caller gets `read_fds`, unless the start fails.
    with contextlib.ExitStack() as child_fds, contextlib.ExitStack() as read_fds:
        if (stdin := spec.stdin) is not None:
            path, exchange = await place.data.path(stdin.id, stdin.size), place.spool.exchange
            # `hostile` means that the script is sandboxed. Through an open descriptor, it could
            # modify the stored blob despite the read-only mounts, so it gets a copy.
            if exchange.hostile:
                path = await trio.to_thread.run_sync(shutil.copyfile, path, exchange.private_path())
            stdin_fd = os.open(path, os.O_RDONLY)
            child_fds.callback(os.close, stdin_fd)
        pipes = [os.pipe(), os.pipe()]
        for read, write in pipes:
            read_fds.callback(os.close, read)
            child_fds.callback(os.close, write)
        env = place.setup.env
        # Tasks get only the script's changes to its environment, and so not these limits.
        if spec.is_placed_script:
            env = thread_limits.added_to(env, spec, place.runner.slots.total)
        setup = msgspec.structs.replace(place.setup, env=env, shared_bytes=shared_bytes())
        # These are the GPUs that are reserved for the job on this machine.
        devices = place.runner.slots.reservations.devices_of(place.job)
        child = await place.processes.start_driver(
            setup, stdin=stdin_fd, stdout=pipes[0][1], stderr=pipes[1][1], devices=devices
        )
        read_fds.pop_all()
        return child, [read for read, _ in pipes]


async def serve_driver(
    driver: Child,
    scheduler: Scheduler,
    place: Workspace,
    nursery: trio.Nursery,
    extensions: Sequence[Extension],
    script: Script | None = None,
) -> str:
    """Serve the script's process until it closes its channel.

    Returns an error message if the process broke the protocol or its data could not be stored, and
    "" otherwise. The script's unfinished calls are cancelled, unless the leadership is lost.
    """

    def post(message: wire.ToChild, body: bytes = b"") -> None:
        try:
            driver.post(message, body)
        except Exception:
            # If the driver is gone, the loop below notices that when its frames end.
            return

    handlers: dict[type, RequestHandler] = dict.fromkeys(STORAGE_REQUESTS, place.data.serve)
    for extension in extensions:
        handlers |= extension.requests
    send = partial(post_body, place.spool, post)
    producer = Producer(
        scheduler, send, nested=False, replayer=scheduler.replayer, actors=scheduler.actors
    )
    is_clean = False
    began_s = trio.current_time()
    try:
        async for message, data in driver.frames:
            # A script is *independent* until it sends a request that enters the job's log. Until
            # then, its process may outlive this leader's term (see `script.py`). Its requests are
            # therefore served in the workspace's nursery, which the term's end doesn't cancel.
            if script is not None and script.is_independent:
                if isinstance(message, WORKSPACE_REQUESTS):
                    script.tenancy.nursery.start_soon(place.data.serve, post, message, data)
                    continue
                script.is_independent = isinstance(message, _UNLOGGED)
            match message:
                case wire.Page() if not message.path:
                    producer.handle(message, data)
                case wire.Page():
                    producer.handle(message, _arguments(message, driver, place, post))
                case wire.Discard():
                    place.data.discard(message)
                case wire.Unlink():
                    place.spool.unlink(message.path)
                case wire.Ready() | wire.Print() if type(message) not in handlers:
                    pass
                case wire.Stage() if not scheduler.ledger.next_stage:
                    producer.handle(message, data)
                    await _commit_first_stage(scheduler)
                case _ if handler := handlers.get(type(message)):
                    nursery.start_soon(handler, post, message, data)
                case _:
                    producer.handle(message, data)
        is_clean = True
        if script is not None and script.is_independent and not script.is_stopped:
            # A script that has failed counts as too brief to be judged by its use of resources.
            program_s = 0.0 if driver.status else trio.current_time() - began_s
            await place.runner.slots.reservations.script_ended(place.job, program_s)
    except (RefusedError, ValueError) as error:
        driver.kill("protocol")
        return f"the driver broke the protocol: {error}. {PROTOCOL_HINT}"
    except OSError as error:
        driver.kill("disk")
        return (
            f"the job's data can't be stored: {error.strerror or error}. "
            "Run `grid doctor` on the machine that ran the script to check its disk"
        )
    finally:
        for extension in extensions:
            extension.script_ended(is_clean)
        if not scheduler.recorder.lost:
            producer.close()
    return _MALFORMED_FRAME if driver.why == "protocol" else ""


async def _commit_first_stage(scheduler: Scheduler) -> None:
    """Wait until the job's first stage is committed, before which no `Page` may be read.

    A new leader that finds no stage in the log starts the job afresh, and no task may begin while
    that can still happen.
    """
    await scheduler.recorder.try_flush(patient=False)
    # If the leadership is lost, wait until that cancels this call.
    if scheduler.recorder.lost:
        await trio.sleep_forever()


def _arguments(
    page: wire.Page, driver: Child, place: Workspace, post: Callable[[wire.ToChild], None]
) -> Payload:
    """Return the arguments that a page has in a file. Raises RefusedError if it can't be read."""
    try:
        if not page.shared:
            return place.spool.take(page.path)
        # Only a sandboxed script has a `loans_folder`. To open its shared memory, we need its
        # process id as seen from outside the sandbox.
        pid = driver.pid if place.setup.loans_folder else None
        return place.spool.share(
            page.path, lambda path, reusable: post(wire.Released(path, reusable)), pid
        )
    except OSError as error:
        raise RefusedError(f"the file of task arguments can't be read: {error.strerror}") from None


def killed(driver: Child, machine: str) -> str:
    """Describe on which machine the script's process was killed, and how much memory it was using.

    Returns "" if the process exited by itself, or if the peer ended it for a reason other than
    memory.

    A memory shortage can end the process in three ways. The kernel can kill it directly. The kernel
    can kill its parent (the fork server), which ends the script's process too. Or the peer's
    process pool can kill it before the kernel does.
    """
    # `driver.why` is the reason for which this peer killed the process, or "" if it didn't.
    if driver.status not in (None, -signal.SIGKILL) or driver.why not in ("", "memory"):
        return ""
    total, _ = resources.machine_bytes()
    # Example result: "on laptop, where it used 7.5 GiB of 8.0 GiB of memory (more than was free)".
    why = " (more than was free)" if driver.why else ""
    used = f"{format_size(driver.used_bytes)} of {format_size(total)}"
    return f"on {machine}, where it used {used} of memory{why}"


def shared_bytes() -> int:
    """Return how many bytes of shared memory a driver may use to pass arguments to this peer.

    Arguments beyond that amount are passed in files.
    """
    # The shared memory consists of memfds (in-memory files). A process that calls `grid.connect`
    # might create memfds that this peer can't open. The peer therefore checks its own support for
    # memfds.
    if not has_memfd():
        return 0
    _, available = resources.machine_bytes()
    return min(limits.SHARED_BYTES_MAX, int(available * limits.SHARED_SHARE))
