"""Signed words on results: a peer's receipt for its own, and the evidence that one of them was
wrong.

Evidence holds only if the accused has signed another hash for the same task, function and arguments
than its judge and a further witness have. It has hashes alone, no results. No I/O.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Annotated, Final, NamedTuple

import msgspec

from dht.core.identity import PeerId, peer_id
from dht.core.membership import Certificate, Chain
from grid.protocol import codec
from grid.protocol.errors import RefusedError
from grid.protocol.messages import Evidence
from grid.protocol.signed import Signed, open_signed

RECEIPT_DOMAIN: Final = "grid/receipt/1"
VERDICT_DOMAIN: Final = "grid/verdict/1"
HASH_BYTES: Final = 16
"""Of a result's BLAKE3. A liar needs a second preimage of an honest result, not a collision."""
VERDICT_BYTES_MAX: Final = 32 << 10
"""Room for three receipts of the largest size."""
QUARANTINE_S: Final = 86_400
"""A machine may have been mended by then. What lasts is `grid revoke`."""
CLOCK_SKEW_S_MAX: Final = 3600


class Receipt(msgspec.Struct, array_like=True, frozen=True):
    """Its signer's results of the tasks from `lo` on have these hashes, one after the other."""

    job: codec.Bytes32
    stage: int
    function: bytes
    segment: bytes
    lo: int
    hashes: bytes


class Verdict(msgspec.Struct, array_like=True, frozen=True):
    """Receipts that cover `task`: the accused's, the judge's, and another witness's. at_s: unix
    time.
    """

    task: int
    receipts: tuple[Signed, Signed, Signed]
    at_s: Annotated[int, msgspec.Meta(ge=0)]


class Finding(NamedTuple):
    """What evidence shows. owner: the judge's, whose jobs shun the peer until `until_s` (unix
    time).
    """

    peer: PeerId
    owner: bytes
    job: bytes
    until_s: int


def check_evidence(
    evidence: Evidence, check: Callable[[Chain], Certificate], now_s: float
) -> Finding:
    """Return what it shows. Raises RefusedError, BadSignature, CodecError, and what `check`
    raises.
    """
    if len(evidence.verdict.payload) > VERDICT_BYTES_MAX:
        raise RefusedError("a verdict beyond measure")
    certificate = check(evidence.chain)
    judge, verdict = open_signed(evidence.verdict, VERDICT_DOMAIN, Verdict)
    if not now_s - QUARANTINE_S < verdict.at_s < now_s + CLOCK_SKEW_S_MAX:
        raise RefusedError("a verdict that has run out, or is from the future")
    peers, receipts = zip(
        *(open_signed(each, RECEIPT_DOMAIN, Receipt) for each in verdict.receipts), strict=True
    )
    if not judge == peers[1] == peer_id(certificate.key) or len({*peers}) < len(peers):
        raise RefusedError("a verdict without its judge's own result, or without another witness")
    if len({(each.job, each.stage, each.function, each.segment) for each in receipts}) > 1:
        raise RefusedError("a verdict on the results of different calls")
    wrong, right, again = (_hash_of(each, verdict.task) for each in receipts)
    if not wrong != right == again:
        raise RefusedError("a verdict that its receipts don't bear out")
    return Finding(peers[0], bytes(certificate.owner), receipts[0].job, verdict.at_s + QUARANTINE_S)


def _hash_of(receipt: Receipt, task: int) -> bytes:
    at = (task - receipt.lo) * HASH_BYTES
    if not 0 <= at <= len(receipt.hashes) - HASH_BYTES:
        raise RefusedError("a receipt for other tasks")
    return receipt.hashes[at : at + HASH_BYTES]
