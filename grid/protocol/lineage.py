"""Proves that a peer was chosen as a replica of a job, that is, to store a copy of the job's log.

**The problem.** Only a replica may become a job's leader. The job's signed description (its spec)
names the first replicas, but the leader replaces those that are lost. After a while, none of the
original replicas may be left. A peer that knows only the spec must still be able to tell a real
replica from a peer that merely claims to be one.

**The approach.** When a leader enlists a new replica, it signs the pair (job, new peer). The leader
received a list of such signatures when it was itself enlisted. It appends the new signature, and
gives the longer list to the new replica. This list is the new replica's lineage.

**The invariant.** In a valid lineage, each entry's signer is either named in the spec or enlisted
by an earlier entry. A peer that the spec doesn't name therefore can't get a lineage without the
signature of a replica. A lineage does not show that the peer is still a replica.

**An example.** The spec names A, B and C. Leader A enlists D, whose lineage is (A enlists D). Later
D becomes the leader and enlists E, whose lineage is (A enlists D, D enlists E). Any peer can check
those two signatures against the spec, even when A, B, C and D are all gone.
"""

from __future__ import annotations

from typing import Annotated, Final, TypeAlias

import msgspec

from dht.core.identity import Identity, PeerId
from grid.protocol.errors import RefusedError
from grid.protocol.job import JobSpec, first_leader
from grid.protocol.signed import Signed, open_signed, sign

ENLISTMENT_DOMAIN: Final = "grid/enlistment/1"
LINEAGE_MAX: Final = 1_024
"""The maximum number of entries in a lineage. To reach this limit, a job would need 1,024 different
leaders, each enlisted by the previous leader. Such a lineage has a size of 160 kB and takes 0.1 s
to verify.
"""

Lineage: TypeAlias = Annotated[tuple[Signed, ...], msgspec.Meta(max_length=LINEAGE_MAX)]
"""A list of signed enlistments, oldest first. It is empty for a peer that the spec names."""


def extend(lineage: Lineage, job: bytes, peer: PeerId, leader: Identity) -> Lineage:
    """Return the lineage for `peer`, which `leader` enlists. `lineage` is the leader's own."""
    return (*lineage, sign((job, peer), ENLISTMENT_DOMAIN, leader))


def prove(lineage: Lineage, job: bytes, spec: JobSpec, peer: bytes) -> Lineage:
    """Return the shortest prefix of `lineage` which shows that `peer` was made a replica.

    Raises RefusedError if there is no such prefix, and BadSignature or CodecError for a damaged
    entry.
    """
    replicas = {first_leader(spec), *spec.replicas}
    length = 0
    for link in lineage:
        if peer in replicas:
            break
        signer, (signed_job, enlisted_peer) = open_signed(
            link, ENLISTMENT_DOMAIN, tuple[bytes, bytes]
        )
        if signer not in replicas or signed_job != job:
            break
        replicas.add(enlisted_peer)
        length += 1
    if peer not in replicas:
        raise RefusedError("the lineage doesn't show that the peer was ever a replica of the job")
    return lineage[:length]
