"""Proves who leads a job, and chooses between two histories of the same job.

A job's events are recorded in a log, which several peers (the voters) replicate with Raft. They
elect one of them to lead the job for an epoch, which is a Raft term.

**The problem.** Raft stops when it loses its majority, but users expect a job to continue on the
machines that remain. The survivors therefore start a new Raft group from a copy of the log. The
missing machines may only be cut off, so a job can have several histories and several leaders at
once. Every peer, even one without a copy of the log, must be able to tell which leader to follow.

**The approach.** Each history is called a branch. The original history is the root branch, whose
name is empty. Every other branch records its ancestors and the points at which it left them. Epochs
can be compared only within one branch. Two mechanisms build on this:

- A leader proof holds the signatures of a majority of a branch's voters for one leader and epoch.
  `check_leader_proof` verifies and counts the signatures. It cannot tell whether the listed voters
  are the real ones, so `grid.peer.jobs.leader_check` also asks the voters that it knows.
- A leader regularly announces its job to all peers, and numbers the announcements with a rising
  version. `wins` decides which of two announcements a peer keeps.

**The invariant.** `wins(a, b)` and `wins(b, a)` are never both true, and the result depends only on
the two announcements. Peers that compare the same two histories thus choose the same one.

**An example.** A job has the voters A to E, and its latest announcement has epoch 1 and version 7.
A network fault separates D and E from the others, so they open a branch based on (1, 7). If A, B
and C have in fact continued, they later announce (1, 8). That shows that the root still has a
majority, so the root wins when the network recovers. If they were switched off instead, the root's
latest announcement is still (1, 7), and the branch wins.

**Names.** A branch's name is a *rank* of 8 bytes, followed by a hash of 12 that makes it unique.
The rank is the term and index of the last entry that was copied from the parent, each subtracted
from `END_MAX`. A copy that ends at (1, 9) thus has a lower name than one that ends at (1, 5). Names
alone therefore tell which sibling has more of the parent's log, and whether a branch has a given
entry.

`simulations/model/branches.pml` is a model of these rules, and must change together with them.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final, Literal, TypeAlias

import msgspec
from blake3 import blake3

from dht.core.identity import Identity, PeerId, peer_id, short_id, verify
from grid.protocol import codec
from grid.protocol.errors import RefusedError

ENDORSEMENT_DOMAIN: Final = "grid/epoch/1"
VOTERS_MAX: Final = 32
"""The maximum number of voters in one Raft group. The Raft implementation has the same limit."""
DEPTH_MAX: Final = 16
"""The maximum number of ancestors that a branch lists. A job gains an ancestor each time that it
loses the majority of its voters, so a long list is shortened (see `_shortened`).
"""
ELISION: Final = bytes(16)
"""The start of the name that stands for the oldest ancestors in a shortened list. No branch has a
lower name, so every release prefers the history that has gone on for longer.
"""
END_MAX: Final = (1 << 32) - 1
"""The largest Raft term or log index that fits into a branch's name."""
RANK_BYTES: Final = 8
"""The length of the prefix of a branch's name. The prefix encodes how much of the parent's log the
branch copied.
"""
Position: TypeAlias = tuple[bytes, int, int]
"""The name of a branch, and the term and index of an entry in its log."""


class Branch(msgspec.Struct, array_like=True, frozen=True):
    """The identity of one history of a job's log. `Branch()` is the root."""

    name: bytes = b""
    """The branch's name, which is empty for the root. Of two branches with the same parent, the one
    that copied more of the parent's log has the lower name.
    """
    ancestors: tuple[bytes, ...] = ()
    """The names of the branch's ancestors, from the root to the parent."""
    base_epoch: int = 0
    """The epoch of the parent's newest known announcement when this branch was opened."""
    base_version: int = 0
    """The version of the announcement that `base_epoch` refers to."""
    bases: tuple[tuple[int, int], ...] = ()
    """The (epoch, version) at which this history left each ancestor but the parent, root first."""
    shown: int = 0
    """The index in `path(branch)` of the last branch whose output users may have seen. That is this
    branch or an ancestor.

    A new branch withholds the job's output from users until the branch is confirmed. It is
    confirmed when most of the former voters have joined it, or after a waiting time that is set by
    the job's option `alone_after_s`. A replica may have missed the confirmation, so a branch counts
    as shown as soon as it may have been confirmed.
    """

    @property
    def is_shown(self) -> bool:
        """True if users may have seen this branch's own output. That always holds for the root."""
        return self.shown >= len(self.ancestors)

    def base(self, ancestor: bytes) -> tuple[int, int]:
        """Return the (epoch, version) at which this history left the branch named `ancestor`.

        Raises ValueError if that branch is not an ancestor.
        """
        bases = (*self.bases, (self.base_epoch, self.base_version))
        position = self.ancestors.index(ancestor)
        # A branch from another peer may have too few `bases`. The parent's then stands for all.
        return bases[position] if len(bases) == len(self.ancestors) else bases[-1]

    def lacks(self, ancestor: bytes, term: int, index: int) -> bool:
        """Return whether this history lacks the log entry (term, index) of `ancestor`. That is the
        case if the history split off from `ancestor` before that entry.
        """
        if ancestor not in self.ancestors:
            return False
        # The next name on the path says where the copy ended. A higher rank is an earlier entry.
        child = path(self)[self.ancestors.index(ancestor) + 1]
        return child[:RANK_BYTES] > _rank(term, index)

    def has(self, name: bytes, term: int, index: int) -> bool:
        """Return whether this history includes the branch `name` up to the entry (term, index)."""
        return name in path(self) and not self.lacks(name, term, index)

    def child(
        self, last_term: int, last_index: int, state: bytes, opener: bytes, epoch: int, version: int
    ) -> Branch:
        """Return the new branch that the peer `opener` starts from its copy of this branch's log.

        `last_term` and `last_index` identify the last entry of the copy, and `state` is the job's
        encoded state. `epoch` and `version` are those of this branch's newest known announcement.
        """
        digest = blake3(
            codec.encode((self.name, last_term, last_index, blake3(state).digest(), opener))
        ).digest(12)
        name = _rank(last_term, last_index) + digest
        bases = (*self.bases, (self.base_epoch, self.base_version)) if self.ancestors else ()
        child = Branch(name, (*self.ancestors, self.name), epoch, version, bases, self.shown)
        while len(child.ancestors) > DEPTH_MAX:
            child = _shortened(child)
        return child


def _shortened(branch: Branch) -> Branch:
    """Return the branch with one ancestor less, chosen so that recent rivals still compare alike.

    `precedes` and `Branch.lacks` need the last confirmed ancestor (at the index `shown`), and its
    child, whose name says how much of it was copied. Those two always stay.

    - If they are early in the list, the ancestor after them is dropped. It was never confirmed, so
      no user has seen its output. With A confirmed, (root, A, B, C, D, ...) loses C.
    - Otherwise the two oldest ancestors after the root are merged into one placeholder, an
      *elision*. (root, A, B, C, ...) becomes (root, elision, C, ...), and next time the elision
      absorbs C. Its name is `ELISION` followed by a counter of these merges.
    """
    ancestors = list(branch.ancestors)
    bases = list(branch.bases)
    shown = branch.shown
    if shown < DEPTH_MAX // 2:
        dropped_index = shown + 2
    else:
        # The count runs down from `END_MAX`, so that a longer history gets a lower name.
        is_elision = ancestors[1].startswith(ELISION)
        count_down = int.from_bytes(ancestors[1][len(ELISION) :]) if is_elision else END_MAX
        ancestors[1] = ELISION + max(0, count_down % (END_MAX + 1) - 1).to_bytes(4)
        dropped_index = 2
        shown = shown - 1
    del ancestors[dropped_index], bases[dropped_index : dropped_index + 1]
    return msgspec.structs.replace(
        branch, ancestors=tuple(ancestors), bases=tuple(bases), shown=shown
    )


def _rank(term: int, index: int) -> bytes:
    """Return the prefix of a branch's name. (term, index) is the last log entry that the branch
    copied.

    The numbers are inverted, so that a more up-to-date log gives a lower name.
    """
    return b"".join((END_MAX - min(end, END_MAX)).to_bytes(4, "big") for end in (term, index))


class Endorsement(msgspec.Struct, array_like=True, frozen=True):
    """A voter's public key, and its signature over (job, branch, epoch, leader)."""

    key: bytes
    signature: bytes


class LeaderProof(msgspec.Struct, array_like=True, frozen=True):
    """The ids of a branch's voters, and the endorsements that they gave to its leader.

    The proof is empty in epoch 1 of the root branch, because the job's submitter leads that epoch.
    """

    voters: tuple[bytes, ...] = ()
    endorsements: tuple[Endorsement, ...] = ()


def _statement(job: bytes, branch: bytes, epoch: int, leader: bytes) -> bytes:
    return codec.encode((job, branch, epoch, leader))


def endorse(job: bytes, branch: bytes, epoch: int, leader: PeerId, voter: Identity) -> Endorsement:
    """Return `voter`'s signed statement that `leader` leads this epoch of the branch."""
    return Endorsement(
        voter.public, voter.sign(ENDORSEMENT_DOMAIN, _statement(job, branch, epoch, leader))
    )


def check_endorsement(
    endorsement: Endorsement, job: bytes, branch: bytes, epoch: int, leader: PeerId
) -> PeerId:
    """Verify an endorsement, and return the id of the peer that signed it. Raises BadSignature."""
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
    """Raise RefusedError or BadSignature unless a majority of the voters endorsed `leader`.

    Anyone can invent a list of voters, so at least one endorsement must come from a peer in
    `known`. `known` holds the voters that are named in the job's signed description or in a
    previously accepted proof.
    """
    voters = set(proof.voters)
    if not voters or len(proof.voters) > VOTERS_MAX or len(proof.endorsements) > VOTERS_MAX:
        raise RefusedError(
            f"the leader proof has no voters or too many: {len(proof.voters)} voters and "
            f"{len(proof.endorsements)} endorsements (at most {VOTERS_MAX} of each)"
        )
    if leader not in voters:
        raise RefusedError(f"the leader {short_id(leader)} is not a voter in its own leader proof")
    known = frozenset(known)
    endorsers: set[bytes] = set()
    for endorsement in proof.endorsements:
        voter = peer_id(endorsement.key)
        if voter not in voters or voter in endorsers:
            raise RefusedError(
                f"peer {short_id(voter)} is not among the voters, or has endorsed the leader twice"
            )
        endorsers.add(check_endorsement(endorsement, job, branch, epoch, leader))
    if 2 * len(endorsers) <= len(voters):
        raise RefusedError(
            f"{len(endorsers)} of {len(voters)} voters endorse the leader, which is not a majority"
        )
    if endorsers.isdisjoint(known):
        raise RefusedError("none of the job's known voters endorses the leader")


# ---- choosing between two histories of a job ----

MINORITY_FAILURE: Final = "lone"
"""Marks a job that has failed on a branch which most of the former voters have not joined. Being
cut off may be the only cause of such a failure (see `grid.replication.minority`).
"""
Standing: TypeAlias = tuple[Branch, int, int, bool | Literal["lone"]]
"""The parts of a job's announcement that `wins` compares: the branch, the epoch, the version, and
whether the job has ended. That is False, True, or `MINORITY_FAILURE` for that kind of end.
"""


def wins(a: Standing, b: Standing) -> bool:
    """Return whether the announcement `a` should replace the announcement `b` of the same job.

    The first rule that applies decides:

    1. A minority failure loses to any other outcome, and to any history that has run on without it.
    2. A job that has ended wins over one that is running. Users may have seen the outcome, and
       continuing could only contradict it.
    3. Within one branch, the higher (epoch, version) wins, but an outcome is never replaced.
    4. Between a branch and its ancestor, the ancestor wins if both have ended. It also wins if its
       announcement is newer than the one that the branch is based on, because that shows that it
       still had a majority. Otherwise the branch wins.
    5. Between any other two branches, `precedes` decides.
    """
    branch_a, *order_a, ended_a = a
    branch_b, *order_b, ended_b = b
    # Each order is [epoch, version]. Rule 1 applies if exactly one side is a minority failure.
    if ended_a == MINORITY_FAILURE and ended_b != MINORITY_FAILURE:
        return not outlives(b, branch_a)
    if ended_b == MINORITY_FAILURE and ended_a != MINORITY_FAILURE:
        return outlives(a, branch_b)
    if ended_a != ended_b:
        return bool(ended_a)
    if branch_a.name == branch_b.name:
        return order_a > order_b and not ended_b
    if branch_a.name in branch_b.ancestors:
        return _parent_wins(a, branch_b)
    if branch_b.name in branch_a.ancestors:
        return not _parent_wins(b, branch_a)
    return precedes(branch_a, branch_b)


def outlives(other: Standing, failed: Branch) -> bool:
    """Return whether announcement `other` wins over a minority failure on the branch `failed`.

    A rival or a descendant of `failed` always wins. An ancestor wins only if it has ended or gone
    on since the fork, because its announcement may be merely the last one before its machines died.
    """
    branch, *_ = other
    if branch.name in failed.ancestors:
        return _parent_wins(other, failed)
    return branch.name != failed.name


def _parent_wins(ancestor: Standing, descendant: Branch) -> bool:
    """Return whether `ancestor` has ended or announced anything since `descendant` left it."""
    branch, epoch, version, ended = ancestor
    return bool(ended) or (epoch, version) > descendant.base(branch.name)


def precedes(a: Branch, b: Branch) -> bool:
    """Return whether `a` wins over `b`, where neither branch is an ancestor of the other.

    If only one of the two histories has shown output to users since they diverged, that history
    wins. Otherwise the lower name wins among the two children of their last common ancestor. This
    favours the branch that copied more of that ancestor's log (see `_rank`).
    """
    path_a = path(a)
    path_b = path(b)
    # In shortened lists, the same ancestor may have different positions.
    common = [name for name in path_a if name in path_b]
    if not common:
        return path_a < path_b
    last_common = max(common, key=lambda name: (path_a.index(name) + path_b.index(name), name))
    # A fork index is the position of the first branch that the other history doesn't share.
    fork_index_a = path_a.index(last_common) + 1
    fork_index_b = path_b.index(last_common) + 1
    has_a_shown_output = a.shown >= fork_index_a
    if has_a_shown_output != (b.shown >= fork_index_b):
        return has_a_shown_output
    return path_a[fork_index_a:] < path_b[fork_index_b:]


def path(branch: Branch) -> tuple[bytes, ...]:
    """Return the names of a branch's ancestors, from the root on, followed by its own name."""
    return (*branch.ancestors, branch.name)
