"""The files in a job's folder, and the ended job that they describe."""

from __future__ import annotations

import contextlib
import os
from pathlib import Path
from typing import Any, Final

from dht.core.identity import PeerId
from grid.protocol import answers, codec
from grid.protocol.job import JobId, JobSpec, Outcome, SignedSpec, job_id
from grid.scheduler.summary import describe
from grid.storage.job_output import JobOutput

ALONE: Final = "alone"
"""A file in the folder of a job that lives in this peer only."""
END: Final = "end"
"""A file with the announcement of the job's outcome."""
LINEAGE: Final = "lineage"
"""A file that proves that this peer was made a replica, if the spec doesn't."""
HISTORY: Final = "branch"
"""A file that names the branch of which the folder has the output; none: the root."""
JOURNALS: Final = "raft-*"
"""The journals of a job's log in its folder, one for each branch."""
KEPT: Final = "kept"
"""A file with the Unix time from which the job's time in the archive is counted."""
FETCHED: Final = "fetched"
"""An empty file that says that the job's owner has received its output and files."""
SIGNS_OF_AN_END: Final = ("outcome", "shown.json", KEPT)
"""Only the folder of an ended job has these files."""
MAY_BE_LARGE: Final = ("stdout", "stderr", "outcome", "shown.json")
BLOCK_BYTES: Final = 4_096


class ArchivedJob:
    """An ended job that is loaded into memory."""

    def __init__(
        self,
        job: JobId,
        spec: JobSpec,
        outcome: Outcome,
        folder: Path,
        shown: dict[str, Any],
        output: JobOutput | None = None,
    ) -> None:
        self.job = job
        self.spec = spec
        self.outcome = outcome
        self.output = output or JobOutput(folder)
        self.output.stdout.expect(outcome.stdout_bytes)
        self.output.stderr.expect(outcome.stderr_bytes)
        self.output.outcome = outcome
        self.output.state = outcome.state
        self.shown = shown
        """The leader's description of the job at its end."""
        self.errors: dict[str, str] = shown.get("errors", {})
        """The tracebacks of some failed tasks, by "stage:index"."""
        if output is None:
            self.output.prints.whole = False  # they are not on the disk

    def describe(self) -> dict[str, Any]:
        """Return the object of `grid show --json`, as far as it is kept."""
        return describe(self.job, self.spec, self.outcome.state, self.outcome, self.shown)


# The functions below take paths as text. A peer may call them for 10,000 folders as it starts, and
# making a `Path` costs more than the system call.


def read_spec(folder: str) -> tuple[JobId, JobSpec]:
    """Return the id and the spec of the job in a folder. Raises OSError, CodecError."""
    signed = codec.decode(read(f"{folder}/spec"), SignedSpec)
    job = job_id(signed.payload)
    if job.hex() != os.path.basename(folder):
        raise codec.CodecError(f"it has the spec of job {job.hex()[:8]}")
    return job, codec.decode(signed.payload, JobSpec)


def read_end(folder: str, me: PeerId) -> tuple[Outcome, dict[str, Any]]:
    """Return an ended job's outcome and its leader's description. Raises OSError, CodecError."""
    outcome = codec.decode(read(f"{folder}/outcome"), Outcome)
    shown: dict[str, Any] = {}
    # without it less is known of the job
    with contextlib.suppress(FileNotFoundError, codec.CodecError):
        shown = answers.read("show", read(f"{folder}/shown.json"))
    shown["leader"] = shown.get("leader") or me.hex()
    return outcome, shown


def kept_since(folder: str, now_s: float) -> float:
    """Return when the job entered the archive. If its folder doesn't say, record `now_s` there.

    The job's own end time is not used. Earlier releases kept jobs without a time limit, and those
    jobs must not vanish at the first start after an upgrade. The file is not synced, because losing
    it only keeps the job for longer.
    """
    with contextlib.suppress(OSError, codec.CodecError):
        return codec.decode(read(f"{folder}/{KEPT}"), codec.Time)
    with contextlib.suppress(OSError), open(f"{folder}/{KEPT}", "wb", buffering=0) as file:
        file.write(codec.encode(now_s))
    return now_s


def stamp(folder: str) -> int:
    """Return a number that changes when a file comes or goes, or the spec or outcome changes."""
    try:
        found = os.stat(folder), os.stat(f"{folder}/spec"), os.stat(f"{folder}/outcome")
    except OSError:
        return 0
    return sum(each.st_mtime_ns + each.st_size for each in found) % (1 << 62)


def disk_bytes(folder: str) -> int:
    """Return about how much disk the folder takes. Only the files that can be large are
    measured.
    """
    size = BLOCK_BYTES
    with contextlib.suppress(OSError):
        for name in os.listdir(folder):
            size += BLOCK_BYTES + (
                os.stat(f"{folder}/{name}").st_size if name in MAY_BE_LARGE else 0
            )
    return size


def has_ended(folder: Path) -> bool:
    """Return whether any file in the folder shows that its job has ended."""
    return any(os.path.lexists(folder / name) for name in SIGNS_OF_AN_END)


def read(path: str | Path, *, optional: bool = False) -> bytes:
    """Return a file's content. If it can't be read, raise OSError, or return b"" if `optional`."""
    try:
        with open(path, "rb", buffering=0) as file:
            return file.readall()
    except OSError:
        if optional:
            return b""
        raise
