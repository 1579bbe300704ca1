"""Signing and checking announcements of a job: only its leader may say how it stands.

In epoch 1 of the root branch that is the submitter's peer, whose key the spec names. A later
leader, or that of another branch, shows a leader proof: a majority of its replicas, at least one of
which is known here as a replica of the job, or shows by its lineage that it is one. Whether those
are the right replicas, no signature shows: `grid.peer.jobs.leader_check` asks the known ones.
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
from grid.protocol.messages import Announcement

ANNOUNCEMENT_DOMAIN: Final = "grid/news/1"
NAME_BYTES_MAX: Final = 32
"""Of a branch."""


def _signed(announcement: Announcement) -> bytes:
    """The signed part: all but the lineage, which stands for itself."""
    return codec.encode(
        (
            job_id(announcement.spec.payload),
            announcement.spec.signature,
            # any inviter can make another one, whose revocation would end the job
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
    """Return it with its leader's key and signature."""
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
    """Of epoch 1 of the root branch: the spec alone says who leads it."""
    return announcement.epoch == 1 and not announcement.branch.name


def check_announcement(
    announcement: Announcement,
    spec: JobSpec,
    known: Iterable[bytes] = (),
    believed: Announcement | None = None,
) -> None:
    """Return if the job's leader signed it; raise RefusedError, FencedError, BadSignature if not.

    spec: the job's, verified. known: peers that accepted leader proofs name as the job's replicas.
    believed: an announcement accepted before; the same leader proof is not verified again.
    """
    _check_branch(announcement.branch)
    if is_first(announcement):
        if announcement.leader != first_leader(spec):
            raise RefusedError("the announcement names another leader than the job has")
        verify(spec.submitter, ANNOUNCEMENT_DOMAIN, _signed(announcement), announcement.signature)
        return
    if announcement.epoch < 1 or not announcement.proof.voters:
        raise FencedError(f"nobody was elected to epoch {announcement.epoch}")
    if not announcement.key or peer_id(announcement.key) != announcement.leader:
        raise RefusedError("the announcement is not signed with its leader's key")
    verify(announcement.key, ANNOUNCEMENT_DOMAIN, _signed(announcement), announcement.signature)
    if believed is None or (leadership(believed), believed.proof) != (
        leadership(announcement),
        announcement.proof,
    ):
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
        raise RefusedError("a branch that is named beyond measure")
    if path(branch)[0] or branch.name in branch.ancestors:
        raise RefusedError("a branch that doesn't come from the root, or that comes from itself")


def leadership(announcement: Announcement) -> tuple[bytes, int, bytes]:
    """Return the branch's name, the epoch and the leader."""
    return announcement.branch.name, announcement.epoch, announcement.leader
