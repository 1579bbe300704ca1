"""Restarts a job that was still running when the peer's data folder was upgraded from format 1.

Each job has a Raft log. Several peers store a replica of the log, each in a *journal* on disk. A
log of format 1 is useless after the upgrade, because it holds pickles and events that only the old
release's workers understand. The job therefore gets a new, empty log, and its script starts again
from the first line. The job keeps its id.

The difficulty is that the job's peers are upgraded one at a time, and each must create the new log
without asking the others. If each created a Raft group of its own, the job would have several
leaders in the same term.

Every peer therefore writes the *same* founding record, computed from the job's signed spec alone.
The record's voters are the replicas listed in the spec. All voters have the same fixed incarnation,
a number that distinguishes successive replicas on one peer. To Raft, the group's members have
simply been offline since it was founded. The ordinary rules do the rest:

- A majority of the voters elects a leader.
- After a while, a minority continues in a *branch*, a separate history of the job, as it does after
  any loss of a majority. The other voters join that branch when they return.
- A peer that became a replica only after the job was submitted is not a voter. It waits for a
  leader to add it, or begins a branch if no voter is left.

The script writes its output again from the first byte. The earlier output and the old journals are
moved to the subfolder `RETIRED` of the job's folder, and are deleted with the job.
"""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from typing import Any, Final

import msgspec
from blake3 import blake3

from dht.core.identity import PeerId
from grid.peer.migration import durable
from grid.peer.takeover.leader_log import STARTABLE, YES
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
"""The subfolder of a job's folder with the journals and the output from before the upgrade."""
OUTPUT: Final = ("stdout", "stderr", "stdout.missing", "stderr.missing")
INCARNATION: Final = 2
"""The incarnation of all new replicas. It can't be 0 or 1, because those values have special
meanings in `Surveyed`, the message in which a peer describes its replica. There, 0 means that the
peer has no replica, and 1 means that the request named the wrong incarnation.
"""
JOURNAL_FORMAT: Final = 2
CHECKSUM_BYTES: Final = 16
"""The length of the checksum at the start of an old journal's file `replica`. The checksum is the
truncated BLAKE3 hash of the rest of the file.
"""


class _OldReplica(msgspec.Struct, array_like=True, frozen=True):
    """The content of the file `replica` in an old journal.

    An earlier release (0.1.0) deleted the file `log` of old journals, but left the file
    `replica`.
    """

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
    # The new journal is written last. Once it exists, any output in the folder is from the new run.
    durable.write(disk, folder / "raft-root" / "log", _new_journal(folder, signed, me))


def retire_journals(folder: Path, disk: Disk) -> None:
    """Move the job's old journals into `RETIRED`, where the peer ignores them. Raises OSError."""
    for journal in sorted(folder.glob("raft-*")):
        is_old = any((journal / name).exists() for name in ("log", "state", "replica"))
        if is_old and not _is_converted(journal):
            durable.move(disk, journal, _free_place(folder / RETIRED, journal.name))


def holders(folder: Path) -> set[bytes]:
    """Return the ids of the peers that wrote the job's old journals, as far as they can be read."""
    return {replica.node.peer for replica in _old_replicas(folder)}


def _free_place(folder: Path, name: str) -> Path:
    """Return `folder`, or a nested subfolder of it, in which `name` doesn't exist yet.

    The name can already exist if the peer was upgraded, downgraded, and is being upgraded again.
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
    replicas = []
    for path in sorted(folder.glob("raft-*/replica")) + sorted(
        folder.glob(f"{RETIRED}/raft-*/replica")
    ):
        with suppress(OSError, codec.CodecError):
            data = path.read_bytes()
            checksum = data[:CHECKSUM_BYTES]
            payload = data[CHECKSUM_BYTES:]
            if blake3(payload).digest(CHECKSUM_BYTES) == checksum:
                replicas.append(codec.decode(payload, _OldReplica))
    return replicas


def _new_journal(folder: Path, signed: SignedSpec, me: PeerId) -> bytes:
    """Return the bytes of a journal that holds only the founding records of the job's group."""
    spec = codec.decode(signed.payload, JobSpec)
    peers = list(dict.fromkeys((first_leader(spec), *spec.replicas)))[:MEMBERS_MAX]
    voters = [NodeId(peer, INCARNATION) for peer in peers]

    # The note `STARTABLE` says that some machine has been able to start the job. Without it, the
    # job fails as soon as all reachable machines have failed to start it. The job did run before
    # the upgrade, so it should instead wait for a machine that can run it.
    state = JobState()
    state.apply(Noted(STARTABLE, YES))

    # The peer keeps and replicates the blobs that are listed here. The spec names most of them, but
    # only the old journal names the blobs that contain the job's input files.
    blobs = {ref.id: ref.size for ref in (spec.code, spec.lock, spec.inputs, spec.stdin) if ref}
    for replica in _old_replicas(folder):
        blobs.update(replica.blobs)

    info = ReplicaInfo(
        job_id(signed.payload), Branch(), NodeId(me, INCARNATION), signed, tuple(blobs.items())
    )
    records = founding(config_of(voters), voters[0], encode_state(state))
    generation = 1
    return Chain().frame(codec.encode((JOURNAL_FORMAT, generation, info, records)))
