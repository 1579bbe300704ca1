"""Writes the folders in which this peer keeps its jobs, and tidies them after a restart.

A job's signed spec (its description) is written to its folder before the job is announced, and its
outcome is written before the end is reported.

After a restart, a job with a journal (its log on disk) continues. A `grid.connect()` job has no
journal. Its script runs in the user's own process, which the peer could not start again. If such a
job has no outcome after a restart, it is recorded as failed.
"""

from __future__ import annotations

import contextlib
import logging
from pathlib import Path

import msgspec

from grid.ipc.answers.jobs import Description
from grid.peer.archive import folders
from grid.peer.archive.archive import damaged
from grid.peer.archive.folders import ALONE, END, FETCHED, HISTORY, JOURNALS, LINEAGE
from grid.protocol import answers, codec
from grid.protocol.gossip.job_board import Entry
from grid.protocol.job import (
    FAILED,
    FINAL,
    JobId,
    Outcome,
    SignedSpec,
)
from grid.protocol.lineage import Lineage
from grid.storage.disk import write_file
from grid.storage.job_output import NOTICES

log = logging.getLogger(__name__)


class JobFolders:
    """The folders of all jobs below `root`."""

    def __init__(self, root: Path) -> None:
        self._root = root

    def of(self, job: JobId) -> Path:
        """Return the path of a job's folder, which need not exist."""
        return self._root / job.hex()

    def recover(self, folder: Path) -> bool:
        """Handle a job folder that lacks its spec or its outcome at startup.

        - A folder with a journal is left unchanged, because the job's replica will resume the job.
        - A damaged folder is reported.
        - An interrupted `grid.connect()` job is given a failed outcome.
        - Any other folder is stale and is cleared.

        Return True if the job was given an outcome.
        """
        try:
            job = folders.read_spec(str(folder))[0] if (folder / "spec").exists() else None
            if any(folder.glob(JOURNALS)):
                # The replica will resume the job, and its journal also contains the spec.
                return False
            # An ended job must have both files, and output is never written before the spec.
            if folders.has_ended(folder) or (
                job is None and folders.read(folder / "stdout", optional=True)
            ):
                raise codec.CodecError(
                    f"the job's {'spec' if job is None else 'outcome'} is missing"
                )
        except (OSError, codec.CodecError) as error:
            damaged(folder, error)
            return False
        try:
            if job is not None and (folder / ALONE).exists():
                why = (
                    "the peer that led the job stopped before the job ended. A job of "
                    "grid.connect() can't be resumed: run your program again"
                )
                self.save_outcome(job, Outcome(FAILED, None, why, code="leader-stopped"))
                return True
            # The job was never accepted, or only other peers store it.
            forget_records(folder)
        except OSError as error:
            log.warning(
                "the folder of job %s can't be written: %s. To check the disk: grid doctor",
                folder.name[:8],
                error,
            )
        return False

    def create_unreplicated(self, job: JobId, signed: SignedSpec) -> None:
        """Write the spec of a `grid.connect()` job, and mark it as such. Raises OSError."""
        write_file(self.of(job) / ALONE, b"")
        write_file(self.of(job) / "spec", codec.encode(signed))

    def create(self, job: JobId, signed: SignedSpec, name: str, lineage: Lineage) -> None:
        """Create the folder of a job with a replica here."""
        folder = self.of(job)
        try:
            folder.mkdir(parents=True, exist_ok=True)
            if not (folder / "spec").exists():
                write_file(folder / "spec", codec.encode(signed))
            if lineage:
                write_file(folder / LINEAGE, codec.encode(lineage))
        # The error is only logged. The job can continue, because its journal also contains the
        # spec and the lineage.
        except OSError as error:
            log.warning(
                "the folder of %s can't be written: %s. "
                "The job continues. To check the disk: grid doctor",
                name,
                error,
            )

    def save_outcome(self, job: JobId, outcome: Outcome) -> None:
        """Write a job's outcome to its folder. Raises OSError."""
        write_file(self.of(job) / "outcome", codec.encode(outcome))

    def save_description(self, job: JobId, shown: Description) -> None:
        """Write a job's final description, for `grid show`. Raises OSError."""
        write_file(self.of(job) / "shown.json", answers.write(shown))

    def save_results(self, job: JobId, name: str, outcome: Outcome, shown: Description) -> None:
        """Write an ended job's description, and its outcome unless the folder has one."""
        folder = self.of(job)
        folder.mkdir(parents=True, exist_ok=True)
        try:
            if not (folder / "outcome").exists():
                self.save_outcome(job, outcome)
            self.save_description(job, shown)
        # The job is archived anyway, but `grid show` will know less about it after a restart.
        except OSError as error:
            log.warning(
                "the folder of %s can't be written: %s. "
                "After a restart, this peer may know less about the job. See: grid doctor",
                name,
                error,
            )

    def save_end(self, job: JobId, board_entry: Entry | None) -> bool:
        """Save an ended job's final announcement. Return True if it differs from the saved one."""
        folder = self.of(job)
        if (
            board_entry is None
            or board_entry.announcement.state not in FINAL
            or not (folder / "outcome").exists()
        ):
            return False
        end = codec.encode(board_entry.announcement)
        if end == folders.read(folder / END, optional=True):
            return False
        with contextlib.suppress(OSError):
            write_file(folder / END, end)
        return True

    def credentials(self, job: JobId) -> bytes:
        """Return the proof that this peer stores, or once stored, a replica of the job's log.

        The proof is the encoded pair of the job's `SignedSpec` and this peer's `Lineage`.
        """
        folder = self.of(job)
        parts = (folders.read(folder / name, optional=True) for name in ("spec", LINEAGE))
        return codec.encode([msgspec.Raw(part or codec.encode(())) for part in parts])


def forget_records(folder: Path) -> None:
    """Delete this peer's copy of a job's spec and output, unless the folder shows that the job
    ended.

    This function is called for jobs that are not in the archive. If such a job has ended, the
    archive must have failed to read its folder. The folder may be the only copy of the job's
    results, so it is left alone.
    """
    if folders.has_ended(folder):
        return
    for name in ("spec", "stdout", "stderr", NOTICES, HISTORY, LINEAGE, FETCHED, folders.TRACE):
        (folder / name).unlink(missing_ok=True)
    with contextlib.suppress(OSError):
        folder.rmdir()
