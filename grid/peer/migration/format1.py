"""Converts what the release 19180a6 stored (format 1) to format 2.

Identity, membership, contacts, blobs and jobs' output are the same in both formats. These differ:

- A job's spec has other options. The spec is signed and the job's id is its hash, so it is never
  rewritten: `JobSpec.from_earlier_layout` reads it as it is.
- An outcome lists each file as a whole blob, where format 2 names a range of one.
- The journal of a running job has another format. See `format1_restart`.
- The trusted machines are among the settings. See `format1_trust`.

The release 871222d took the jobs of format 1 for damaged. It marked each one at its first start,
and moved it to `aside/` at the second. It also deleted the file `log` of their journals. This step
therefore judges every file by its contents, and needs no old log.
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
"""871222d left this file in the folder of a job that it could not read."""
ALONE_MARK: Final = "alone"
"""This file marks a job that was driven by a user's process. Such a job can't start again."""
SCRATCH: Final = ("code", "work", "inputs")
"""A peer of format 1 ran a job in these parts of the job's folder, and removed them at its
start.
"""
FILES_FIELD: Final = Outcome.__struct_fields__.index("files")


class _WholeFile(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    """An output file of format 1. The longer entries of format 2 don't decode as this."""

    name: str
    blob: BlobRef
    mode: int


def migrate(home: Home, progress: Callable[[int, int], None], disk: Disk | None = None) -> None:
    """Convert whatever in the home is of format 1, and leave all else as it is.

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
    """Return None if the home has no usable identity. The peer reports a damaged one itself."""
    try:
        return Identity.from_seed(home.identity.read_bytes()).id
    except (FileNotFoundError, ValueError):
        return None


def _job_folders(parent: Path) -> list[Path]:
    return sorted(path for path in parent.glob("*") if path.is_dir())


def _spec_of_format_1(folder: Path) -> SignedSpec | None:
    """Return None if the job is of another format, or if its spec is missing or damaged."""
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
    """Return True if a job of format 1 in aside/ is to come back.

    `grid join --new-identity` also sets jobs aside, because their replicas are another machine's.
    """
    return not (home.jobs / folder.name).exists() and format1_restart.holders(folder) <= {me}


def _convert_job(folder: Path, signed: SignedSpec | None, me: PeerId | None, disk: Disk) -> None:
    # This doesn't depend on the spec, so that the files are whole if a damaged spec is restored.
    _convert_outcome(folder / "outcome", disk)
    if signed is None and (folder / "spec").exists():
        return
    for name in SCRATCH:  # a peer that only helped with the job has nothing else of it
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
    """Give each file of an outcome the range of its whole blob. Without that it would be empty."""
    try:
        data = path.read_bytes()
        outcome = codec.decode(data, Outcome)
        fields = codec.decode(data, list[msgspec.Raw])
        whole = codec.decode(bytes(fields[FILES_FIELD]), list[_WholeFile]) if outcome.files else []
    except (OSError, codec.CodecError):  # It is missing or of format 2, or the peer will report it.
        return
    if whole:
        files = tuple(
            OutputFile(file.name, file.blob, file.mode, 0, file.blob.size) for file in whole
        )
        durable.write(disk, path, codec.encode(msgspec.structs.replace(outcome, files=files)))
