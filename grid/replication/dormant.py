"""The record that replaces an open replica while its job is far back in a queue.

An open replica has files, timers and heartbeats, which a peer can't afford for a thousand jobs. The
leader of such a job therefore closes its replica, and tells the other members to close theirs. The
group is then *dormant* (`grid.peer.queue.job_queue` decides when).

To Raft, this is a crash of all members, and waking is a restart from disk. Nothing here can
therefore lose a committed entry or create a second leader. Whatever needs a dormant replica wakes
it first, so other peers see only a slow answer. A member that has missed the leader's notice starts
an election, which wakes the rest.

The record is also written beside the journal, or a restart would open all replicas at once. That
file is only a hint. Without it the replica is loaded as usual.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from dht.core.identity import PeerId
from grid.protocol import codec
from grid.protocol.codec import CodecError
from grid.replication.journal.journal import PRIVATE_MODE, ReplicaInfo
from grid.replication.raft.messages import AppendReply, SnapshotReply, VoteReply, decode
from grid.replication.raft_loop import STEPPED_DOWN

NOTICE: Final = b"dormant"
"""The data of the `Mail` by which a leader tells a member to close its replica."""
FILE_NAME: Final = "dormant"


@dataclass(slots=True)
class Dormant:
    """The record that a peer keeps of a closed replica, from which it can open it again."""

    info: ReplicaInfo
    term: int
    leader: PeerId | None
    members: tuple[PeerId, ...]
    notes: dict[str, bytes] = field(default_factory=dict)
    """The notes in the job's log. Release 0.11.0 wrote none here."""


def save(place: Path, record: Dormant) -> None:
    """Write the record of the replica in the folder `place`, if the disk allows it."""
    with suppress(OSError):
        path = place.with_name(FILE_NAME)
        path.touch(PRIVATE_MODE)
        path.write_bytes(codec.encode(record))


def load(place: Path) -> Dormant | None:
    """Return the record of the replica in the folder `place`, or None if there is no valid one."""
    try:
        return codec.decode(place.with_name(FILE_NAME).read_bytes(), Dormant)
    except (OSError, CodecError):
        return None


def forget(place: Path) -> None:
    """Delete the record of the replica in the folder `place`."""
    with suppress(OSError):
        place.with_name(FILE_NAME).unlink()


def wakes(data: bytes) -> bool:
    """Return whether a Raft message needs its replica. Late replies don't. Raises CodecError."""
    if data in (NOTICE, STEPPED_DOWN):
        return False
    return not isinstance(decode(data), AppendReply | SnapshotReply | VoteReply)
