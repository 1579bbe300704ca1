"""The migration step that converts the data of the early 0.1.0 (format 1) to format 2.

Much of a peer's home (data folder) is the same in both formats. That includes the peer's identity,
membership and contacts, its blobs, and the output of jobs. These things differ:

- A job's spec (its description) has different options. The spec is signed, and the job's id is the
  spec's hash, so the spec is never rewritten. `JobSpec.from_earlier_layout` reads the old form
  instead.
- In format 1, a job's outcome lists each output file as a whole blob, whereas format 2 gives a byte
  range within a blob.
- The journal of a running job (its Raft log on disk) has a different format. See
  `format1_restart.py`.
- Format 1 stores the trusted machines in the settings file. See `format1_trust.py`.

The next release, 0.1.0, had no migration and treated the jobs of format 1 as damaged. When a peer
of that release first started, it marked each such job as failed. When the peer started again, it
moved the job to the folder `aside/`. That release also deleted the file `log` from those jobs'
journals. This step therefore identifies every file's format by its content, also looks in `aside/`,
and doesn't need the old logs.
"""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Final

import msgspec

from dht.core.identity import Identity, PeerId
from grid.peer.home import Home
from grid.peer.migration import durable, format1_restart, format1_trust
from grid.protocol import codec
from grid.protocol.job import BlobRef, Outcome, OutputFile, SignedSpec, is_format_1, job_id
from grid.storage import trees
from grid.storage.blobs.disk import Disk, RealDisk

FAILED_MARK: Final = "failed"
"""The file that release 0.1.0 left in the folder of a job that it could not read."""
ALONE_MARK: Final = "alone"
"""The file that marks a `grid.connect()` job. Such a job's script ran in the user's own process, so
the peer can't restart the job.
"""
SCRATCH: Final = ("code", "work", "inputs")
"""The subfolders of a job's folder in which a peer of format 1 ran the job. They are safe to
delete, because such a peer also removed them whenever it started.
"""
FILES_FIELD: Final = Outcome.__struct_fields__.index("files")


class _WholeFile(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    """An output file as format 1 lists it. Format 2's longer entries don't decode as this."""

    name: str
    blob: BlobRef
    mode: int


def migrate(home: Home, progress: Callable[[int, int], None], disk: Disk | None = None) -> None:
    """Convert everything in the home that has format 1, and leave the rest unchanged.

    Raises OSError if something can't be written. The call can then be repeated.
    """
    disk = disk or RealDisk()
    me = _peer_id(home)
    format1_trust.convert(home, disk)
    folders = [*_job_folders(home.jobs), *_job_folders(home.path / "aside")]
    for done, folder in enumerate(folders, start=1):
        signed = _spec_of_format_1(folder)
        if folder.parent == home.jobs:
            _convert_job(folder, signed, me, disk)
        elif signed is not None and _belongs_here(folder, home, me):
            durable.move(disk, folder, home.jobs)
            _convert_job(home.jobs / folder.name, signed, me, disk)
        progress(done, len(folders))


def _peer_id(home: Home) -> PeerId | None:
    """Return the home's peer id, or None if its key is missing or damaged.

    The peer reports a damaged key itself when it starts.
    """
    try:
        return Identity.from_seed(home.identity.read_bytes()).id
    except (FileNotFoundError, ValueError):
        return None


def _job_folders(parent: Path) -> list[Path]:
    return sorted(path for path in parent.glob("*") if path.is_dir())


def _spec_of_format_1(folder: Path) -> SignedSpec | None:
    """Return the job's signed spec if it is intact and has format 1, and None otherwise."""
    try:
        signed = codec.decode((folder / "spec").read_bytes(), SignedSpec)
    except (OSError, codec.CodecError):
        return None
    return (
        signed
        if is_format_1(signed.payload) and job_id(signed.payload).hex() == folder.name
        else None
    )


def _belongs_here(folder: Path, home: Home, me: PeerId | None) -> bool:
    """Return whether a job of format 1 in `aside/` should be moved back to the home's jobs.

    `grid join --new-identity` also moves jobs to `aside/`, because their journals belong to the
    machine's former identity. Those jobs must stay in `aside/`.
    """
    return not (home.jobs / folder.name).exists() and format1_restart.holders(folder) <= {me}


def _convert_job(folder: Path, signed: SignedSpec | None, me: PeerId | None, disk: Disk) -> None:
    # The outcome is converted even if the spec is damaged. If the user restores the spec later, the
    # job's files are then readable.
    _convert_outcome(folder / "outcome", disk)
    if signed is None and (folder / "spec").exists():
        return
    # The scratch folders are removed even if there is no spec. A peer that only ran the job's tasks
    # has those folders but no spec.
    for name in SCRATCH:
        trees.remove(folder / name)
    if signed is None:
        return
    durable.remove(disk, folder / FAILED_MARK)
    trees.remove(folder / "spool")
    if (folder / "outcome").exists() or (folder / ALONE_MARK).exists():
        format1_restart.retire_journals(folder, disk)
    elif me is not None:
        format1_restart.restart(folder, signed, me, disk)


def _convert_outcome(path: Path, disk: Disk) -> None:
    """Give each output file in a job's outcome a byte range that covers its whole blob.

    Format 2 would read a file without a range as empty.
    """
    try:
        data = path.read_bytes()
        outcome = codec.decode(data, Outcome)
        fields = codec.decode(data, list[msgspec.Raw])
        old_files = (
            codec.decode(bytes(fields[FILES_FIELD]), list[_WholeFile]) if outcome.files else []
        )
    # The outcome is missing, already has format 2, or is damaged. The peer reports damage itself.
    except (OSError, codec.CodecError):
        return
    if old_files:
        files = tuple(
            OutputFile(file.name, file.blob, file.mode, 0, file.blob.size) for file in old_files
        )
        durable.write(disk, path, codec.encode(msgspec.structs.replace(outcome, files=files)))
