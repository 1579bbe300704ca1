"""Defines how a feature, such as actors or checkpoints, takes part in running a job.

A feature has a subclass of `Extension` among its own files, and `extension_list.py` lists these
classes. The code that runs a job knows only this interface. In the life of a job,

1. the constructor starts the extension, once the job's workspace is open;
2. the extension's `tasks` are started, and its `messages` and `requests` are routed to it;
3. `prepare`, `script_started`, `script_ended` and `conclude` are called in this order.

Only a script that this peer starts itself gets all four calls. A script that runs in the user's own
process, as with `python job.py` or `grid.connect`, gets only `script_ended`.

No hook is called for each task or result, so that a feature costs nothing in jobs that don't use
it. A feature that must see tasks has its own place in the scheduler, such as the
`ResultGate`, through which `--verify` sees each result.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Protocol, TypeAlias

if TYPE_CHECKING:
    from pathlib import Path

    from dht.core.identity import PeerId
    from grid.ipc import wire
    from grid.ipc.answers.jobs import Description
    from grid.protocol.job import JobId, JobSpec
    from grid.protocol.messages import Message
    from grid.replication.replica import Replica
    from grid.storage.copies import CopyManager

RequestHandler = Callable[[Callable[["wire.ToChild"], None], Any, bytes], Awaitable[None]]
"""Gets a function that answers the script, the script's request, and the request's body."""
MessageHandler = Callable[["PeerId", Any, Callable[["Message"], object]], None]
"""Gets a helper, its message, and a function that answers the helper."""

DeleteBlobs: TypeAlias = Callable[[list[bytes]], Awaitable[None]]
"""Deletes blobs that the job has no more use for, as `Checkpoints.free` does."""


class Run(Protocol):
    """The part of a `JobRun` that its parts and features may use. `JobRun` documents these
    members.
    """

    job: JobId
    spec: JobSpec
    epoch: int
    replica: Replica | None
    copies: CopyManager
    folder: Path

    @property
    def key(self) -> bytes:
        """The key that decrypts the job's environment variables."""

    def announce(self) -> None:
        """Announce the job's current state to the grid."""

    def describe(self) -> Description:
        """Return the job's description."""

    def record_need(self, trait: str) -> None:
        """Note in the log that the job has a trait."""

    def printed(self, peer: PeerId, stage: int, index: int, fd: int, data: bytes) -> None:
        """Pass a task's text on to the commands that follow the job."""

    def end(self, state: str, exit_code: int | None, why: str, code: str = "failed") -> None:
        """End the job early."""

    def end_shell(self, cause: str) -> None:
        """End a shell job whose terminal is gone."""

    def disk_failed(self, error: OSError) -> None:
        """Give up leading the job, because this machine can't store its data."""


class Extension:
    """A feature's part in one attempt to run a job. The defaults do nothing."""

    tasks: Sequence[Callable[[], Awaitable[None]]] = ()
    """The functions that run in the background until the attempt ends."""
    requests: Mapping[type, RequestHandler] = {}
    """The handlers of the script's requests, by type. Each request gets a trio task of its own."""
    messages: Mapping[type, MessageHandler] = {}
    """The handlers of the helpers' messages, by type."""

    async def prepare(self) -> None:
        """Get ready for the script's process, whose `Workspace.setup` may still be replaced."""

    def script_started(self) -> None:
        """Take note that the script's process has started. None of its requests has been read."""

    def script_ended(self, is_clean: bool) -> None:
        """Take note that the script is served no more.

        `is_clean` is True if its channel has ended, and False after an error or a cancellation.
        """

    def script_failed(self, status: int, last_stderr: bytes) -> None:
        """Take note of an exit status other than 0, before `conclude`. A signal's is negative."""

    async def conclude(self) -> str:
        """Finish after the script's exit. Return why the job fails despite status 0, or ""."""
        return ""

    def describe(self, known: Description) -> None:
        """Add this feature's facts to the job's description."""
