"""How a peer proves that it was made a replica of a job, to peers that never heard of that.

The spec names the first replicas. A leader that enlists another peer signs that, and hands it over
with its own lineage. So each replica has a chain of signatures back to the spec, and nobody else
has. No I/O.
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
"""Different machines that led a job, each enlisted by the one before: 160 kB, and 0.1 s to
verify.
"""

Lineage: TypeAlias = Annotated[tuple[Signed, ...], msgspec.Meta(max_length=LINEAGE_MAX)]
"""Enlistments, the oldest first. Empty for a peer that the spec names."""


def extend(lineage: Lineage, job: bytes, peer: PeerId, leader: Identity) -> Lineage:
    """Return what a leader with this lineage hands to a peer that it enlists."""
    return (*lineage, sign((job, peer), ENLISTMENT_DOMAIN, leader))


def prove(lineage: Lineage, job: bytes, spec: JobSpec, peer: bytes) -> Lineage:
    """Return as much of a lineage as shows that a peer was made a replica.

    Raises RefusedError if it doesn't, BadSignature and CodecError.
    """
    replicas, length = {first_leader(spec), *spec.replicas}, 0
    for link in lineage:
        if peer in replicas:
            break
        signer, (of, enlisted) = open_signed(link, ENLISTMENT_DOMAIN, tuple[bytes, bytes])
        if signer not in replicas or of != job:
            break
        replicas.add(enlisted)
        length += 1
    if peer not in replicas:
        raise RefusedError("nothing shows that the peer ever kept the job")
    return lineage[:length]
