"""Lets a job that was running in format 1 start again from its first line, under its old id.

The old log is of no use: it holds pickles and events of a release whose workers are gone. The job
gets a new, empty log instead. The difficulty is that its replicas are upgraded one at a time, and
each has to make that log without asking the others. If each founded a group of its own, the job
would have several leaders in one epoch.

So every replica writes the *same* founding record, computed from the signed spec alone: the voters
are the replicas that the spec names, all under one fixed incarnation. To Raft this is a group whose
members have all been switched off since its founding, and the ordinary rules do the rest. A
majority elects a leader. A minority goes on in a branch after a while, as it does after any loss of
a majority, and the others join that branch when they come back. A peer that became a replica later
than the founding is no voter. It waits to be enlisted, or opens a branch if no voter is left.

The script writes its output again from the first byte. The earlier output and the old journals are
kept in the job's folder, under `RETIRED`, and are removed when the job is.
"""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from typing import Any, Final

import msgspec
from blake3 import blake3

from dht.core.identity import PeerId
from grid.peer.migration import durable
from grid.peer.takeover.replicated_run import STARTABLE, YES
from grid.protocol import codec
from grid.protocol.branches import Branch
from grid.protocol.job import JobSpec, SignedSpec, first_leader, job_id
from grid.replication.journal.format import Chain, Frames
from grid.replication.journal.journal import ReplicaInfo
from grid.replication.raft.limits import MEMBERS_MAX
from grid.replication.raft.log import founding
from grid.replication.raft.messages import NodeId, config_of
from grid.replication.state.events import Noted
from grid.replication.state.job_state import JobState
from grid.replication.state.snapshot import encode_state
from grid.storage.blobs.disk import Disk

RETIRED: Final = "format-1"
"""The folder, in that of a job, with the journals and the output of its run before the upgrade."""
OUTPUT: Final = ("stdout", "stderr", "stdout.missing", "stderr.missing")
INCARNATION: Final = 2
"""All replicas use this one. A survey reports 0 and 1 for a replica that is not the one asked
for.
"""
JOURNAL_FORMAT: Final = 2
CHECKSUM_BYTES: Final = 16
"""The file `replica` of an old journal begins with this much of the BLAKE3 hash of the rest."""


class _OldReplica(msgspec.Struct, array_like=True, frozen=True):
    """The file `replica` of an old journal, which 871222d did not delete."""

    job: bytes
    branch: Any
    node: NodeId
    signed: SignedSpec
    blobs: tuple[tuple[bytes, int], ...] = ()


def restart(folder: Path, signed: SignedSpec, me: PeerId, disk: Disk) -> None:
    """Replace the job's old journals with a new one, unless that is done. Raises OSError."""
    retire_journals(folder, disk)
    if any(_is_converted(journal) for journal in folder.glob("raft-*")):
        return
    for name in OUTPUT:
        if (folder / name).exists():
            durable.move(disk, folder / name, folder / RETIRED)
    # The new journal comes last: once it exists, the output in the folder is the new run's.
    durable.write(disk, folder / "raft-root" / "log", _new_journal(folder, signed, me))


def retire_journals(folder: Path, disk: Disk) -> None:
    """Move the job's old journals to where no replica tries to open them. Raises OSError."""
    for journal in sorted(folder.glob("raft-*")):
        is_old = any((journal / name).exists() for name in ("log", "state", "replica"))
        if is_old and not _is_converted(journal):
            durable.move(disk, journal, _free_place(folder / RETIRED, journal.name))


def holders(folder: Path) -> set[bytes]:
    """Return the ids of the peers that wrote the job's old journals, as far as they can be read."""
    return {replica.node.peer for replica in _old_replicas(folder)}


def _free_place(folder: Path, name: str) -> Path:
    """Return a folder without this name in it. It is taken if the home has been downgraded
    before.
    """
    while (folder / name).exists():
        folder /= RETIRED
    return folder


def _is_converted(journal: Path) -> bool:
    try:
        return bool(Frames((journal / "log").read_bytes()).payloads)
    except (FileNotFoundError, NotADirectoryError):
        return False


def _old_replicas(folder: Path) -> list[_OldReplica]:
    found = []
    for path in sorted(folder.glob("raft-*/replica")) + sorted(
        folder.glob(f"{RETIRED}/raft-*/replica")
    ):
        with suppress(OSError, codec.CodecError):
            data = path.read_bytes()
            checksum, payload = data[:CHECKSUM_BYTES], data[CHECKSUM_BYTES:]
            if blake3(payload).digest(CHECKSUM_BYTES) == checksum:
                found.append(codec.decode(payload, _OldReplica))
    return found


def _new_journal(folder: Path, signed: SignedSpec, me: PeerId) -> bytes:
    """Return the bytes of a journal that holds nothing but the founding of the job's group."""
    spec = codec.decode(signed.payload, JobSpec)
    peers = list(dict.fromkeys((first_leader(spec), *spec.replicas)))[:MEMBERS_MAX]
    voters = [NodeId(peer, INCARNATION) for peer in peers]

    # Without this note, the first machine to be upgraded would fail the job if it can't run it.
    state = JobState()
    state.apply(Noted(STARTABLE, YES))

    # The blobs that are listed here are kept and copied. Only the old replica names the inputs'
    # packs.
    blobs = {ref.id: ref.size for ref in (spec.code, spec.lock, spec.inputs, spec.stdin) if ref}
    for replica in _old_replicas(folder):
        blobs.update(replica.blobs)

    info = ReplicaInfo(
        job_id(signed.payload), Branch(), NodeId(me, INCARNATION), signed, tuple(blobs.items())
    )
    records = founding(config_of(voters), voters[0], encode_state(state))
    generation = 1
    return Chain().frame(codec.encode((JOURNAL_FORMAT, generation, info, records)))
