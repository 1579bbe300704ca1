"""Who may lead a job, for peers that hold no replica of it.

A *branch* is one history of a job's log. The root branch has no name. Survivors that lost their
majority open another one, which knows its ancestors. It is named by what it is based on: of two,
the one that has more of their parent's log has the lower name. Epochs compare only within a branch.
A *leader proof* is the signatures of a majority of a branch's voters for one leader in one epoch.
Only signatures and counts are checked here, never a claim.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final, TypeAlias

import msgspec
from blake3 import blake3

from dht.core.identity import Identity, PeerId, peer_id, verify
from grid.protocol import codec
from grid.protocol.errors import RefusedError

ENDORSEMENT_DOMAIN: Final = "grid/epoch/1"
VOTERS_MAX: Final = 32
"""Of one group, as in the consensus core."""
DEPTH_MAX: Final = 16
"""Branches of branches: each costs a majority lost at once."""
END_MAX: Final = (1 << 32) - 1
"""Of a term and an index in a branch's name."""
RANK_BYTES: Final = 8
"""Of a branch's name: they say how much of the parent's log it has."""


class Branch(msgspec.Struct, array_like=True, frozen=True):
    """name b"": the root. base_epoch, base_version: the newest announcement of the parent that was
    known when it was opened. bases: of the parent's ancestors, root first, when the branches after
    them were opened. shown: the place in its path of the last branch that was confirmed, itself or
    an ancestor.
    """

    name: bytes = b""
    ancestors: tuple[bytes, ...] = ()  # the root's b"" first
    base_epoch: int = 0
    base_version: int = 0
    bases: tuple[tuple[int, int], ...] = ()
    shown: int = 0

    def base(self, ancestor: bytes) -> tuple[int, int]:
        """Return (epoch, version) at which the history left this ancestor. Raises ValueError."""
        bases = (*self.bases, (self.base_epoch, self.base_version))
        at = self.ancestors.index(ancestor)
        # who sent it may have left some out
        return bases[at] if len(bases) == len(self.ancestors) else bases[-1]

    def lacks(self, ancestor: bytes, term: int, index: int) -> bool:
        """Return whether this history left an ancestor's before this entry of its log."""
        names = (*self.ancestors, self.name)
        return ancestor in self.ancestors and names[names.index(ancestor) + 1][:RANK_BYTES] > _rank(
            term, index
        )

    def child(
        self, last_term: int, last_index: int, state: bytes, opener: bytes, epoch: int, version: int
    ) -> Branch:
        """Return the branch that `opener` opens here. Raises RefusedError when it is too deep."""
        if len(self.ancestors) >= DEPTH_MAX:
            raise RefusedError("the job lost its majority too often")
        digest = blake3(
            codec.encode((self.name, last_term, last_index, blake3(state).digest(), opener))
        ).digest(12)
        name = _rank(last_term, last_index) + digest
        bases = (*self.bases, (self.base_epoch, self.base_version)) if self.ancestors else ()
        return Branch(name, (*self.ancestors, self.name), epoch, version, bases, self.shown)


def _rank(term: int, index: int) -> bytes:
    """Return how the name of a branch begins that is based on a log with this end."""
    return b"".join((END_MAX - min(end, END_MAX)).to_bytes(4, "big") for end in (term, index))


class Endorsement(msgspec.Struct, array_like=True, frozen=True):
    """One voter's signature over (job, branch, epoch, leader)."""

    key: bytes
    signature: bytes


class LeaderProof(msgspec.Struct, array_like=True, frozen=True):
    """A branch's voters and those who endorsed the leader; empty in epoch 1 of the root."""

    voters: tuple[bytes, ...] = ()
    endorsements: tuple[Endorsement, ...] = ()


def _statement(job: bytes, branch: bytes, epoch: int, leader: bytes) -> bytes:
    return codec.encode((job, branch, epoch, leader))


def endorse(job: bytes, branch: bytes, epoch: int, leader: PeerId, voter: Identity) -> Endorsement:
    """A voter's word for the leader it follows in this epoch."""
    return Endorsement(
        voter.public, voter.sign(ENDORSEMENT_DOMAIN, _statement(job, branch, epoch, leader))
    )


def check_endorsement(
    endorsement: Endorsement, job: bytes, branch: bytes, epoch: int, leader: PeerId
) -> PeerId:
    """Whose word for the leader it is. Raises BadSignature."""
    verify(
        endorsement.key,
        ENDORSEMENT_DOMAIN,
        _statement(job, branch, epoch, leader),
        endorsement.signature,
    )
    return peer_id(endorsement.key)


def check_leader_proof(
    proof: LeaderProof,
    job: bytes,
    branch: bytes,
    epoch: int,
    leader: PeerId,
    known: Iterable[bytes],
) -> None:
    """Raises RefusedError, BadSignature unless a majority of the voters endorsed the leader, one
    that is `known` among them.

    known: peers that the spec, or an earlier leader proof that was accepted, names as the job's
    replicas.
    """
    voters = set(proof.voters)
    if not voters or len(proof.voters) > VOTERS_MAX or len(proof.endorsements) > VOTERS_MAX:
        raise RefusedError("a leader proof without voters, or with too many")
    if leader not in voters:
        raise RefusedError("the leader is no voter of its own leader proof")
    known = frozenset(known)
    endorsed: set[bytes] = set()
    for endorsement in proof.endorsements:
        voter = peer_id(endorsement.key)
        if voter not in voters or voter in endorsed:
            raise RefusedError("an endorsement by nobody, or twice by one")
        verify(
            endorsement.key,
            ENDORSEMENT_DOMAIN,
            _statement(job, branch, epoch, leader),
            endorsement.signature,
        )
        endorsed.add(voter)
    if 2 * len(endorsed) <= len(voters):
        raise RefusedError(
            f"{len(endorsed)} of {len(voters)} voters endorse the leader: that is no majority"
        )
    if endorsed.isdisjoint(known):
        raise RefusedError("nobody who is known to hold the job endorses the leader")


# ---- where two histories of a job meet ----

Standing: TypeAlias = tuple[Branch, int, int, bool]
"""How a job stands: branch, epoch, version, and whether it is over."""


def wins(a: Standing, b: Standing) -> bool:
    """Return whether `a` replaces `b` where two histories of a job meet.

    An outcome beats none, whoever has it: users have seen it, and going on could only contradict
    it. Within a branch the higher (epoch, version) wins. Of a branch and its ancestor, the ancestor
    wins if both are over, or if its announcement is newer than what the branch was opened from,
    which proves a majority. See `precedes` for unrelated branches. It is never true both
    ways, and nothing replaces its own outcome.
    """
    branch_a, *order_a, final_a = a
    branch_b, *order_b, final_b = b
    if final_a != final_b:
        return final_a
    if branch_a.name == branch_b.name:
        return order_a > order_b and not final_b
    if branch_a.name in branch_b.ancestors:
        return _parent_wins(a, branch_b)
    if branch_b.name in branch_a.ancestors:
        return not _parent_wins(b, branch_a)
    return precedes(branch_a, branch_b)


def _parent_wins(parent: Standing, child: Branch) -> bool:
    branch, epoch, version, final = parent
    return final or (epoch, version) > child.base(branch.name)


def precedes(a: Branch, b: Branch) -> bool:
    """Return whether `a` goes on where two branches meet of which neither comes from the other.

    It does if only its output has been shown since their histories parted; else the lower name
    there decides, which is that of the branch with more of their parent's log.
    """
    path_a, path_b = path(a), path(b)
    parted = next(
        (at for at, (one, other) in enumerate(zip(path_a, path_b, strict=False)) if one != other), 0
    )
    shown = a.shown >= parted
    return path_a < path_b if shown == (b.shown >= parted) else shown


def path(branch: Branch) -> tuple[bytes, ...]:
    """Return the names of a branch's ancestors and its own."""
    return (*branch.ancestors, branch.name)
