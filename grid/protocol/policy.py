"""Decides whether a peer may run a job, and if not, why.

This decision is used to choose the peers that run a job's script or tasks, or store its log. It
is also used to tell users why a job waits. The decision depends on the peer's roles and on its
policy. Roles are permissions, such as to submit jobs or to run them. They are taken only from the
peer's certificate. The policy is set by the machine's owner.

A peer sends its policy to the other peers. They can then avoid offering work that the peer would
refuse. The peer does not rely on this, and still checks each job against its own policy.
"""

from __future__ import annotations

import enum
from typing import Annotated, Final

import msgspec

from dht.core.codec import Bytes20
from dht.core.identity import peer_id
from dht.core.membership import Certificate, Role
from grid.protocol import codec
from grid.protocol.job import JobSpec, first_leader

TRUSTED_MAX: Final = 256
"""The limit on the machines that a peer trusts individually. Every handshake carries their ids."""
ID_CHARS: Final = 16
"""The number of hex digits of a peer's id in a suggested `grid trust` command. Eight would be too
few, because anybody can generate a key whose id starts with eight given digits.
"""
ALLOW_NETWORK: Final = "grid set --allow-network"


class Policy(codec.Struct, frozen=True):
    """The settings of a peer that determine which jobs it runs."""

    sandbox: bool = True
    """True if the peer runs jobs in a sandbox. Without one, it runs only trusted jobs."""
    network: bool = False
    """True if the peer allows jobs to use the network."""
    trusts_all: bool = False
    """True if the peer trusts the jobs of every member of the grid."""
    trusts_owner: bool = False
    """True if the peer trusts jobs from the other machines of its own owner."""
    trusted: Annotated[tuple[Bytes20, ...], msgspec.Meta(max_length=TRUSTED_MAX)] = ()
    """The ids of further peers whose jobs the peer trusts."""


class Refusal(enum.Enum):
    """A reason why a peer doesn't run a job. The values appear in `grid explain --json`."""

    ROLE = "no-role"
    TRUST = "no-trust"
    NETWORK = "no-network"
    RELEASE = "no-feature"

    @property
    def reason(self) -> str:
        """A short explanation for users, worded so that it fits one machine or several."""
        return {
            Refusal.ROLE: "joined only to submit",
            Refusal.TRUST: "no sandbox, and the job's submitter isn't trusted",
            Refusal.NETWORK: "jobs aren't allowed to use the network",
            Refusal.RELEASE: "the job needs a later release of peergrid",
        }[self]

    def remedy(self, spec: JobSpec) -> str:
        """Return the command that the refusing machine's owner can type to allow the job, or "" if
        there is no such command.
        """
        trust = f"grid trust {first_leader(spec).hex()[:ID_CHARS]}"
        return {Refusal.TRUST: trust, Refusal.NETWORK: ALLOW_NETWORK}.get(self, "")


def has_role(member: Certificate, spec: JobSpec | None) -> bool:
    """Return whether a member has the role that permits running jobs, or is this job's submitter.

    `spec` is the job's signed description. If the job is unknown, `spec` is None and only the role
    counts.
    """
    return bool(member.roles & Role.WORK.value) or (
        spec is not None and spec.submitter == member.key
    )


def trusts(member: Certificate, policy: Policy, spec: JobSpec) -> bool:
    """Return whether a member trusts a job.

    A trusted job may run without a sandbox, and may read the machine's secrets.
    """
    return trusts_submitter(member, policy, spec.submitter, spec.owner)


def trusts_submitter(member: Certificate, policy: Policy, key: bytes, owner: bytes) -> bool:
    """Return whether a member trusts the jobs of the machine with this key and owner."""
    is_own = key == member.key or (policy.trusts_owner and owner == member.owner)
    return is_own or policy.trusts_all or peer_id(key) in policy.trusted


def refusal(member: Certificate, policy: Policy, spec: JobSpec) -> Refusal | None:
    """Return the reason why a member won't run a job's script or tasks, or None if it will."""
    if not has_role(member, spec):
        return Refusal.ROLE
    if not policy.sandbox and not trusts(member, policy, spec):
        return Refusal.TRUST
    if spec.options.network and not policy.network:
        return Refusal.NETWORK
    return None
