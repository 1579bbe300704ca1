"""Names and reads the files in a job's folder, which is `jobs/<job id>/` in the peer's data folder.

Every job folder has `spec`, the job's signed description. The folder of an ended job also has
`outcome` and `shown.json`. `outcome` says how the job ended. `shown.json` holds the object that
`grid show --json` prints. The script's output is in `stdout` and `stderr`. The constants below name
the other files.

`job_registry.py` writes most of these files. The archive is the peer's collection of ended jobs. It
reads the files with the functions here, and represents a loaded job as an `ArchivedJob`.
"""

from __future__ import annotations

import contextlib
import os
from pathlib import Path
from typing import Final

from dht.core.identity import PeerId, short_id
from grid.ipc.answers.jobs import Description
from grid.protocol import answers, codec
from grid.protocol.codec import BlobSizes, SizedBlob
from grid.protocol.job import JobId, JobSpec, Outcome, SignedSpec, first_leader, job_id
from grid.protocol.messages import Announcement, decode
from grid.scheduler.job_life import JobLife
from grid.scheduler.summary import describe

ALONE: Final = "alone"
"""An empty file that marks a `grid.connect()` job, which has no replicas on other peers."""
END: Final = "end"
"""The file with the signed announcement that the job has ended."""
LINEAGE: Final = "lineage"
"""The file of signatures which prove that this peer may store a replica of the job's log. The file
exists only if the spec itself doesn't list this peer as a replica.
"""
HISTORY: Final = "branch"
"""The file that names the branch to which the folder's output belongs.

A branch is a separate history of the job, begun after most of its replicas were lost. If the file
is missing, the output belongs to the original history.
"""
JOURNALS: Final = "raft-*"
"""The glob pattern of the journals, which hold the job's Raft log. Each branch has one."""
KEPT: Final = "kept"
"""The file with the Unix time at which the job's retention period began."""
FETCHED: Final = "fetched"
"""An empty file that records that the job's owner has downloaded its output and files."""
TRACE: Final = "trace"
"""The file that records what each machine did for the job. See `grid.peer.watching.traces`."""
REUSABLE: Final = "reusable"
"""The file with what a later job needs for `--reuse`. See `keeping.py`."""
REUSABLE_BLOBS: Final = "reusable-blobs"
"""The file with the size of each blob that `REUSABLE` needs. It stays if `REUSABLE` is dropped."""
HELD: Final = "held"
"""The file with the size of each blob of output files that this machine keeps. It exists only if
those files are spread over the grid. See `grid.peer.jobs.held_files`.
"""
SIGNS_OF_AN_END: Final = ("outcome", "shown.json", KEPT)
"""The files that exist only in the folder of an ended job."""
MAY_BE_LARGE: Final = ("stdout", "stderr", "outcome", "shown.json", TRACE, REUSABLE, REUSABLE_BLOBS)
BLOCK_BYTES: Final = 4_096


class ArchivedJob:
    """An ended job that is loaded into memory."""

    def __init__(
        self,
        job: JobId,
        spec: JobSpec,
        outcome: Outcome,
        folder: Path,
        shown: Description,
        life: JobLife | None = None,
    ) -> None:
        self.job = job
        self.spec = spec
        self.outcome = outcome
        self.life = life or JobLife(folder)
        self.life.archive(outcome)
        self.output = self.life.output
        self.shown = shown
        """The leader's final description of the job."""
        self.errors = shown.errors or {}
        """The tracebacks of some failed tasks, by "stage:index"."""
        if life is None:
            # `prints` is a buffer of the text that tasks printed. The buffer exists only in memory,
            # so it is empty for a job that is loaded from disk.
            self.output.prints.whole = False

    def describe(self) -> Description:
        """Return the job's description, built from the archived data."""
        return describe(self.job, self.spec, self.outcome.state, self.outcome, self.shown)


# The functions below take paths as strings. A peer may call them for 10,000 folders as it starts,
# and creating a `Path` takes longer than the system call that uses it.


def read_spec(folder: str) -> tuple[JobId, JobSpec]:
    """Return the id and the spec of the job in a folder. Raises OSError, CodecError."""
    signed = codec.decode(read(f"{folder}/spec"), SignedSpec)
    job = job_id(signed.payload)
    if job.hex() != os.path.basename(folder):
        raise codec.CodecError(f"the folder holds the spec of a different job, {short_id(job)}")
    return job, codec.decode(signed.payload, JobSpec)


def read_end(folder: str, me: PeerId) -> tuple[Outcome, Description]:
    """Return an ended job's outcome and its final description. Raises OSError, CodecError.

    If the description names no leader, the peer `me` is filled in.
    """
    outcome = codec.decode(read(f"{folder}/outcome"), Outcome)
    shown = Description()
    # The description is optional. Without it, `grid show` merely has fewer details.
    with contextlib.suppress(FileNotFoundError, codec.CodecError):
        shown = answers.read("show", read(f"{folder}/shown.json"))
    shown.leader = shown.leader or me.hex()
    return outcome, shown


def decode_end(data: bytes) -> Announcement:
    """Decode the content of the file `END`. Raises CodecError.

    The result may be a `LoneFailure`, which announces a failure in a minority partition.
    """
    end = decode(data)
    if not isinstance(end, Announcement):
        raise codec.CodecError(f"the end of a job is a {type(end).__name__}")
    return end


def kept_since(folder: str, now_s: float) -> float:
    """Return the Unix time at which the job was archived, recording `now_s` if none is stored.

    The retention period starts at this time, and not when the job ended. Earlier releases kept jobs
    without a time limit. If the period started when a job ended, an upgrade from such a release
    would delete old jobs at once. The file is not synced, because if it is lost, the job is merely
    kept for longer.
    """
    with contextlib.suppress(OSError, codec.CodecError):
        return codec.decode(read(f"{folder}/{KEPT}"), codec.Time)
    with contextlib.suppress(OSError), open(f"{folder}/{KEPT}", "wb", buffering=0) as file:
        file.write(codec.encode(now_s))
    return now_s


def stamp(folder: str) -> int:
    """Return a fingerprint of the folder, or 0 if its spec or outcome is missing.

    The fingerprint changes when a file is added or removed, or when the spec or the outcome is
    modified.
    """
    try:
        statuses = os.stat(folder), os.stat(f"{folder}/spec"), os.stat(f"{folder}/outcome")
    except OSError:
        return 0
    return sum(status.st_mtime_ns + status.st_size for status in statuses) % (1 << 62)


def disk_bytes(folder: str) -> int:
    """Estimate the folder's disk usage. To save time, only files that can be large are measured."""
    size = BLOCK_BYTES
    with contextlib.suppress(OSError):
        for name in os.listdir(folder):
            size += BLOCK_BYTES + (
                os.stat(f"{folder}/{name}").st_size if name in MAY_BE_LARGE else 0
            )
    return size


def reusable_blobs(folder: str) -> BlobSizes | None:
    """Return the size of each blob that is kept for `--reuse`, or None if nothing is kept."""
    if not os.access(f"{folder}/{REUSABLE}", os.F_OK):
        return None
    return sizes_in(f"{folder}/{REUSABLE_BLOBS}") or {}


def sizes_in(path: str) -> BlobSizes | None:
    """Return the sizes of the blobs that a file lists, or None if it can't be read."""
    try:
        return dict(codec.decode(read(path), list[SizedBlob]))
    except (OSError, codec.CodecError):
        return None


def has_record(folder: str, spec: JobSpec, outcome: Outcome, me: PeerId) -> bool:
    """Return True if the folder has the script's whole output, and proves that `me` keeps the job.

    The proof is the file `LINEAGE`, or a spec that names `me`. A job of `grid.connect()` always
    gives False, so that its output is not copied to other machines.
    """
    try:
        names = os.listdir(folder)
        for name, length in (("stdout", outcome.stdout_bytes), ("stderr", outcome.stderr_bytes)):
            size = os.path.getsize(f"{folder}/{name}") if name in names else 0
            # A ".missing" file lists the gaps in the output (see `grid.storage.job_output`).
            if size < length or f"{name}.missing" in names:
                return False
    except OSError:
        return False
    return ALONE not in names and (LINEAGE in names or me in (first_leader(spec), *spec.replicas))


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
