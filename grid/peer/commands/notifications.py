"""Runs the command of `grid submit --notify` on this machine when its job has ended.

`grid submit` writes the command into a file in the peer's home, and then names the job to the peer.
No request or message carries a command, and the sandbox hides the home. Neither another machine nor
a sandboxed job can therefore make this peer run one. A peer that starts reads all these files, so
it also catches up on the jobs that have ended while it was away.

A command runs at most once, because it may do something that must not be repeated. The file says
that the command has started before it does. If the peer stops or dies after that, its next start
reports the interruption instead of running the command again.

The file is removed if the command succeeds. Otherwise it keeps the failure for `grid status JOB`.
"""

from __future__ import annotations

import fcntl
import os
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Final

import trio

from grid.ipc.answers.following import Ending, Problem, status_of_outcome
from grid.ipc.answers.jobs import Description, time_taken
from grid.ipc.control_client import ControlError
from grid.ipc.phrases import format_duration
from grid.peer.archive.archive import REMOVED
from grid.peer.jobs.queries import JobQueries, recently_live
from grid.peer.notification import FAILED, FOLDER, RUNNING, WAITING, Notification, load, store
from grid.protocol.job import JobId

if TYPE_CHECKING:
    from dht.supervision import Nursery
    from grid.peer.control import Call
    from grid.peer.wiring import Wiring

COMMAND_S_MAX: Final = 600.0
"""The time limit of a command. It is long enough for one that downloads the job's files."""
COMMANDS_MAX: Final = 32
"""The most commands that run at once. Many may be due when a machine comes back."""
DOWNLOAD_S_MAX: Final = 60.0
"""A command waits at most this long for a `grid submit` that is still saving the job's files."""
CHECK_S: Final = 0.5
RETRY_S: Final = 3.0
"""The pause before asking again about a job for which no machine could answer."""
UNKNOWN_S_MAX: Final = 86_400.0
"""A job that no machine has known for this long counts as lost, and the user is told that."""
FAILURES_KEPT_S: Final = 30 * 86_400.0
STDERR_BYTES_MAX: Final = 300
"""A failure is described with this much of the end of the command's stderr."""
SUMMARY_CHARS_MAX: Final = 500
"""The summary must fit into a mail's subject, however long the job's error is."""
INTERRUPTED: Final = "was interrupted, because this machine's peer stopped"


@dataclass(repr=False)
class Notifications:
    """Waits for the jobs that have a notification in `home`, and runs their commands."""

    home: Path
    queries: JobQueries
    nursery: Nursery
    tell: Callable[[str], None]
    """A function that writes a line to the peer's log and to the events of `grid status`."""
    _watched: set[str] = field(default_factory=set, init=False)
    _limiter: trio.CapacityLimiter = field(
        default_factory=lambda: trio.CapacityLimiter(COMMANDS_MAX)
    )

    def declare(self, wiring: Wiring) -> None:
        """Handle the request "notify", and resume the notifications of earlier runs."""
        wiring.methods(self.notify)
        for path in sorted(self.home.glob(f"{FOLDER}/{'?' * 64}")):
            wiring.task(partial(self._watch, path.name), restart=False)

    async def notify(self, call: Call) -> None:
        """Watch the job in "job". Without it, only confirm that this peer has the method."""
        if job := call.params.get("job"):
            self.nursery.start_soon(self._watch, job)

    async def _watch(self, job: str) -> None:
        """Run a job's command when it is due and record any failure, unless a task already does."""
        path = self.home / FOLDER / job
        if job in self._watched or (notification := load(path)) is None:
            return
        if notification.state == FAILED:
            if path.stat().st_mtime < time.time() - FAILURES_KEPT_S:
                path.unlink()
            return
        self._watched.add(job)
        try:
            failure = (
                await self._deliver(path, notification)
                if notification.state == WAITING
                else INTERRUPTED
            )
        except OSError as error:
            failure = f"could not start: {error.strerror}"
        if failure:
            self.tell(f"--notify of {notification.name} failed; see: grid status {job[:8]}")
            await trio.to_thread.run_sync(
                store, path, Notification(notification.name, FAILED, failure)
            )
        else:
            path.unlink(missing_ok=True)
        self._watched.remove(job)

    async def _deliver(self, path: Path, notification: Notification) -> str:
        """Wait for the job's end and run the command. Return what went wrong, or ""."""
        ending, description = await self._ending(JobId(bytes.fromhex(path.name)))
        # A `grid submit` that shows the job holds this lock until it has saved the job's files.
        with suppress(OSError), path.open() as file, trio.move_on_after(DOWNLOAD_S_MAX):
            lock = partial(fcntl.flock, file.fileno(), fcntl.LOCK_SH)
            await trio.to_thread.run_sync(
                lock, abandon_on_cancel=True, limiter=trio.CapacityLimiter(1)
            )
        name = description.name or notification.name
        summary = summary_of(name, ending, description)
        env = os.environ | notification.env
        env |= {
            # The command must find `grid` even if the user typed its whole path.
            "PATH": f"{env.get('PATH', os.defpath)}:{os.path.dirname(sys.executable)}",
            "GRID_HOME": str(self.home),
            "GRID_JOB_ID": path.name,
            "GRID_JOB_NAME": name,
            "GRID_JOB_STATE": ending.state,
            "GRID_JOB_EXIT_STATUS": str(status_of_outcome(ending)),
            "GRID_JOB_SUMMARY": summary,
        }
        # `mail` may take a line that begins with "~" for a command, so no name begins a line.
        text = f"Job {summary}\n\nFor details, type: grid status {path.name[:8]}\n"
        async with self._limiter:
            try:
                await trio.to_thread.run_sync(store, path, Notification(notification.name, RUNNING))
            # The command must also run on a full disk, which may be why the job has ended. Removing
            # the file needs no space, and prevents a second run just as well.
            except OSError:
                await trio.Path(path).unlink()
            return await _run(notification, env, text)

    async def _ending(self, job: JobId) -> tuple[Ending, Description]:
        """Wait until a job has ended. Its state is "unknown" if no machine has its outcome."""
        last_known_s = trio.current_time()
        while True:
            # Announcements arrive anyway, so a running job costs no requests.
            while recently_live(self.queries.local.jobs.announced(job)):
                await trio.sleep(CHECK_S)
                last_known_s = trio.current_time()
            try:
                answer, _ = await self.queries.ask(job, "poll", {})
                if answer.final and answer.outcome:
                    return answer.outcome, await self.queries.show(job)
            except ControlError as error:
                if error.code != "unknown-job":
                    last_known_s = trio.current_time()
                if error.code == REMOVED or trio.current_time() - last_known_s > UNKNOWN_S_MAX:
                    problem = Problem(error.code, error.message, "")
                    return Ending("unknown", None, None, problem), Description()
                await trio.sleep(RETRY_S)
            await trio.sleep(CHECK_S)


def summary_of(name: str, ending: Ending, shown: Description) -> str:
    """Return one printable line that says how a job ended."""
    verbs = {"finished": "finished", "cancelled": "was cancelled", "unknown": "is gone"}
    verb = verbs.get(ending.state, f"failed with exit status {status_of_outcome(ending)}")
    text = f"{name} {'was idle, and ended' if ending.is_idle else verb}"
    if elapsed := time_taken(shown):
        text += f" after {elapsed}"
    if details := ending.error.message if ending.error else shown.progress:
        text += f": {details}"
    # The error's message may come from another machine.
    return "".join(filter(str.isprintable, " ".join(text.split())))[:SUMMARY_CHARS_MAX]


async def _run(notification: Notification, env: dict[str, str], text: str) -> str:
    """Run a command with `text` on its stdin. Return what went wrong, or "". Raises OSError."""

    async def kill(process: trio.Process) -> None:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)

    # A pipe would keep us waiting for any process that the command leaves in the background.
    with tempfile.TemporaryFile() as stderr, trio.move_on_after(COMMAND_S_MAX):
        result = await trio.run_process(
            notification.command,
            shell=True,
            stdin=text.encode(),
            stdout=subprocess.DEVNULL,
            stderr=stderr,
            cwd=notification.folder if await trio.Path(notification.folder).is_dir() else "/",
            env=env,
            start_new_session=True,
            check=False,
            deliver_cancel=kill,
        )
        stderr.seek(max(stderr.seek(0, os.SEEK_END) - STDERR_BYTES_MAX, 0))
        stderr_tail = stderr.read(STDERR_BYTES_MAX).decode(errors="replace").strip()
        status = result.returncode if result.returncode >= 0 else 128 - result.returncode
        return (
            f"failed with exit status {status}{stderr_tail and ': '}{stderr_tail}" if status else ""
        )
    return f"was killed after {format_duration(COMMAND_S_MAX)}"
