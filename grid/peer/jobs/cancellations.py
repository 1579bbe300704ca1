"""Repeats a `grid cancel` until the job has stopped on every side of a network partition.

A machine that is cut off can only cancel its own branch (its diverged copy of the job's log), and
the other side may not accept that branch. A machine that reaches no replica can't cancel anything.
This peer therefore remembers the jobs that its user has cancelled. Whenever it hears that one of
them is running, it asks the leader again, which checks this machine's rights as it does for any
other request.

Each cancellation is on disk before it is attempted. Rewriting the whole list each time would make
`grid cancel --all` take quadratic time, so the latest cancellations have a small file of their own.
The whole list is written to a second file only when the small one is full.
"""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final

from dht.core.bounded import BoundedTable
from dht.core.identity import PeerId
from grid.ipc.answers.jobs import Cancelled
from grid.ipc.control_client import ControlError
from grid.protocol import codec
from grid.protocol.job import JobId
from grid.replication import aside
from grid.storage.disk import sync_folder, write_file

if TYPE_CHECKING:
    from dht.supervision import Nursery
    from grid.peer.jobs.queries import JobQueries

REMEMBERED_MAX: Final = 100_000
"""The number of most recently cancelled jobs that this peer remembers, which is ten full queues.
Each takes about 170 bytes of memory and 36 bytes of disk.
"""
LATEST_MAX: Final = 256
"""The number of cancellations in the small file."""
REFUSALS: Final = frozenset({"not-owner", "role"})
"""The error codes which say that this machine may not cancel the job."""
DELAYS: Final = frozenset({"no-leader", "leader-unreachable", "not-final", "stopping"})
"""The error codes which say that the job can't be cancelled yet."""


class Cancellations:
    """The jobs that this machine's user has cancelled. `path` is the small file."""

    def __init__(self, path: Path, queries: JobQueries, nursery: Nursery) -> None:
        self._path = path
        self._queries = queries
        self._nursery = nursery
        self._force_by_job = BoundedTable[bytes, bool](REMEMBERED_MAX)
        """All remembered cancellations. The value is True if the user gave `--force`."""
        self._asking: set[JobId] = set()
        """The jobs for which a repeated request is under way."""
        self._whole_path = path.with_name(f"{path.name}.all")
        self._latest = _read(path)
        """The cancellations since the whole list was last written, which the small file holds."""
        self._force_by_job.update(_read(self._whole_path) | self._latest)

    async def cancel(self, job: JobId, force: bool) -> Cancelled:
        """Cancel a job, and return its state. Raises ControlError."""
        self._latest[job] = self._force_by_job.renew(job, force)
        self._save()
        try:
            answer, _ = await self._queries.ask(job, "cancel", {"force": force})
        except ControlError as error:
            self._forget_if_refused(job, error)
            if error.code not in DELAYS:
                raise
            hint = (
                "this machine will cancel the job as soon as it can. "
                f"To check: grid show {job.hex()[:8]}"
            )
            raise ControlError(error.code, error.message, hint) from None
        return Cancelled(answer.state)

    def begin(self, job: JobId, force: bool) -> None:
        """Cancel a job in the background. A later `cancel` reports the result, or the error."""

        async def cancel() -> None:
            with suppress(ControlError):
                await self.cancel(job, force)

        self._nursery.start_soon(cancel)

    def heard_running(self, job: JobId, leader: PeerId) -> None:
        """Handle an announcement that `leader` runs a job, in whichever of its histories."""
        if job in self._force_by_job and job not in self._asking:
            self._asking.add(job)
            self._nursery.start_soon(self._ask_again, job, leader, self._force_by_job[job])

    async def _ask_again(self, job: JobId, leader: PeerId, force: bool) -> None:
        try:
            await self._queries.ask_peer(leader, job, "cancel", {"force": force})
        except ControlError as error:
            self._forget_if_refused(job, error)
        finally:
            self._asking.discard(job)

    def _forget_if_refused(self, job: JobId, error: ControlError) -> None:
        if error.code in REFUSALS:
            self._force_by_job.pop(job, None)
            self._latest.pop(job, None)
            self._save()

    def _save(self) -> None:
        # A full disk must not keep the user from cancelling the job that has filled it.
        with suppress(OSError):
            if len(self._latest) > LATEST_MAX:
                write_file(self._whole_path, codec.encode(list(self._force_by_job.items())))
                sync_folder(self._path.parent)
                self._latest.clear()
            write_file(self._path, codec.encode(list(self._latest.items())))


def _read(path: Path) -> dict[bytes, bool]:
    """Return the cancellations in a file of the home. An unreadable one is set aside."""
    with suppress(OSError):
        return aside.read(path.parent, path, _decode) or {}
    return {}


def _decode(data: bytes) -> dict[bytes, bool]:
    return dict(codec.decode(data, list[tuple[bytes, bool]]))
