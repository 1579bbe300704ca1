"""May this peer run this job, and if not, why not?

One answer serves helpers, replicas, leaders and messages to people. A peer tells others its policy,
so that they ask it only for what it will do; what it runs is decided by its own copy. Roles are
taken from certificates alone. No I/O.
"""

from __future__ import annotations

import enum
from typing import Annotated, Final

import msgspec

from dht.core.codec import Bytes20
from dht.core.membership import Certificate, Role
from grid.protocol import codec
from grid.protocol.job import JobSpec, first_leader

TRUSTED_MAX: Final = 256
"""Machines that one peer trusts one by one: their ids are in each handshake."""
ID_CHARS: Final = 16
"""Of an id in a command to paste. Anybody can make a key whose id begins with eight given ones."""
ALLOW_NETWORK: Final = "grid leave; grid join -d --allow-network"


class Policy(codec.Struct, frozen=True):
    """What a peer has and allows. trusts_owner: the other machines of its owner."""

    sandbox: bool = True
    network: bool = False
    trusts_all: bool = False
    trusts_owner: bool = False
    trusted: Annotated[tuple[Bytes20, ...], msgspec.Meta(max_length=TRUSTED_MAX)] = ()


class Refusal(enum.Enum):
    """Why a peer doesn't run a job. The values are codes of `grid explain --json`."""

    ROLE = "no-role"
    TRUST = "no-trust"
    NETWORK = "no-network"
    FEATURE = "no-feature"

    @property
    def reason(self) -> str:
        """In a few words, which fit one machine or several."""
        return {
            Refusal.ROLE: "joined only to submit",
            Refusal.TRUST: "no sandbox, and the job's submitter isn't trusted",
            Refusal.NETWORK: "jobs aren't allowed to use the network",
            Refusal.FEATURE: "the job needs a feature that only a later release has",
        }[self]

    def remedy(self, spec: JobSpec) -> str:
        """Return what to type on the machine that refuses; "" if nothing helps."""
        trust = f"grid trust {first_leader(spec).hex()[:ID_CHARS]}"
        return {Refusal.TRUST: trust, Refusal.NETWORK: ALLOW_NETWORK}.get(self, "")


def has_role(member: Certificate, spec: JobSpec | None) -> bool:
    """Return whether a member's role lets it take part in a job; None: in one that isn't known."""
    return bool(member.roles & Role.WORK.value) or (
        spec is not None and spec.submitter == member.key
    )


def trusts(member: Certificate, policy: Policy, spec: JobSpec) -> bool:
    """Return whether a member lets a job run without a sandbox, and read its secrets."""
    own = spec.submitter == member.key or (policy.trusts_owner and spec.owner == member.owner)
    return own or policy.trusts_all or first_leader(spec) in policy.trusted


def refusal(member: Certificate, policy: Policy, spec: JobSpec) -> Refusal | None:
    """Return why a member runs neither script nor tasks of a job; None if it does."""
    if not has_role(member, spec):
        return Refusal.ROLE
    if not policy.sandbox and not trusts(member, policy, spec):
        return Refusal.TRUST
    if spec.options.network and not policy.network:
        return Refusal.NETWORK
    return None
