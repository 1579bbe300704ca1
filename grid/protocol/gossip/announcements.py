"""Signs and verifies announcements, in which a job's leader reports the job's state to all peers.

Other peers forward announcements, so the receiver must check that the leader really signed them.
The first leader is the peer that submitted the job, and its key is in the job's signed description
(the spec).

Any later leader was elected by the job's replicas, the peers that store its log. Such a leader's
announcements include a leader proof, which holds the signatures of a majority of those replicas.
The receiver must already know at least one signer as a replica. If the receiver doesn't yet know
the leader as a replica, it checks the leader's lineage. A lineage is a chain of signatures that
leads from a replica back to the spec. If the lineage is valid, the leader counts as a known
replica.

Signatures cannot show that the replicas listed in a leader proof are still the job's replicas.
`grid.peer.jobs.leader_check` checks this by asking the known replicas.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

import msgspec

from dht.core.identity import Identity, PeerId, peer_id, verify
from grid.protocol import codec
from grid.protocol.branches import DEPTH_MAX, Branch, check_leader_proof, path
from grid.protocol.errors import FencedError, RefusedError
from grid.protocol.job import JobSpec, first_leader, job_id
from grid.protocol.lineage import prove
from grid.protocol.messages import Announcement, LoneFailure

ANNOUNCEMENT_DOMAIN: Final = "grid/news/1"
NAME_BYTES_MAX: Final = 32
"""The longest name of a branch. A branch is a separate continuation of a job's log, which is
started when most replicas are unreachable (see `branches.py`).
"""


def _signed(announcement: Announcement) -> bytes:
    """Return the bytes that the leader signs. They omit the lineage, which has its own
    signatures.
    """
    # The mark keeps a forwarding peer from passing a minority failure (one that was reached
    # without most of the replicas) off as an ordinary one.
    mark = b"lone" if isinstance(announcement, LoneFailure) else b""
    return mark + codec.encode(
        (
            job_id(announcement.spec.payload),
            announcement.spec.signature,
            # The submitter's certificate chain is signed too. Otherwise any member that is allowed
            # to invite could issue a chain for the submitter and put it into the announcement. That
            # member could then end the job by revoking the substituted chain.
            announcement.spec.chain,
            announcement.epoch,
            announcement.leader,
            announcement.leader_address,
            announcement.version,
            announcement.state,
            announcement.work,
            announcement.branch,
            announcement.proof,
            announcement.key,
            announcement.leaders,
        )
    )


def sign_announcement(announcement: Announcement, leader: Identity) -> Announcement:
    """Return a copy of the announcement with the leader's signature and, if needed, its key."""
    assert announcement.leader == leader.id
    keyed = (
        announcement
        if is_first(announcement)
        else msgspec.structs.replace(announcement, key=leader.public)
    )
    return msgspec.structs.replace(
        keyed, signature=leader.sign(ANNOUNCEMENT_DOMAIN, _signed(keyed))
    )


def is_first(announcement: Announcement) -> bool:
    """Return whether the announcement is from the job's first epoch (term of leadership), in which
    the submitter is the leader.
    """
    return announcement.epoch == 1 and not announcement.branch.name


def check_announcement(
    announcement: Announcement,
    spec: JobSpec,
    known: Iterable[bytes] = (),
    believed: Announcement | None = None,
) -> None:
    """Raise RefusedError, FencedError or BadSignature unless the job's leader signed
    `announcement`.

    The caller must have verified `spec`. `known` holds the replicas from previously accepted leader
    proofs. `believed` is an announcement that was accepted earlier; if it has the same leader
    proof, the proof is not verified again.
    """
    _check_branch(announcement.branch)
    if is_first(announcement):
        if announcement.leader != first_leader(spec):
            raise RefusedError("the announcement's leader is not the job's first leader")
        verify(spec.submitter, ANNOUNCEMENT_DOMAIN, _signed(announcement), announcement.signature)
        return
    if announcement.epoch < 1 or not announcement.proof.voters:
        raise FencedError(f"no leader was elected for epoch {announcement.epoch}")
    if not announcement.key or peer_id(announcement.key) != announcement.leader:
        raise RefusedError("the announcement is not signed with its leader's key")
    verify(announcement.key, ANNOUNCEMENT_DOMAIN, _signed(announcement), announcement.signature)
    is_proof_known = (
        believed is not None
        and leadership(believed) == leadership(announcement)
        and believed.proof == announcement.proof
    )
    if not is_proof_known:
        _check_leader_proof(announcement, spec, known)


def _check_leader_proof(announcement: Announcement, spec: JobSpec, known: Iterable[bytes]) -> None:
    job = job_id(announcement.spec.payload)
    trusted = {first_leader(spec), *spec.replicas, *known}
    if announcement.lineage and announcement.leader not in trusted:
        prove(announcement.lineage, job, spec, announcement.leader)
        trusted.add(announcement.leader)
    check_leader_proof(
        announcement.proof,
        job,
        announcement.branch.name,
        announcement.epoch,
        PeerId(announcement.leader),
        trusted,
    )


def _check_branch(branch: Branch) -> None:
    names = (branch.name, *branch.ancestors)
    if len(branch.ancestors) > DEPTH_MAX or any(len(name) > NAME_BYTES_MAX for name in names):
        raise RefusedError(
            f"a branch has {len(branch.ancestors)} ancestors (at most {DEPTH_MAX}) and names of up "
            f"to {max(map(len, names))} bytes (at most {NAME_BYTES_MAX})"
        )
    # The path must begin with the root branch, whose name is empty.
    if path(branch)[0] or branch.name in branch.ancestors:
        raise RefusedError(
            "the branch doesn't descend from the job's root log, or is its own ancestor"
        )


def leadership(announcement: Announcement) -> tuple[bytes, int, bytes]:
    """Return the (branch name, epoch, leader) that identifies an announcement's term of
    leadership.
    """
    return announcement.branch.name, announcement.epoch, announcement.leader
