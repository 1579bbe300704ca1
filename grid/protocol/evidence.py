"""Defines and checks the proof that a peer has returned a wrong result.

In a job submitted with `--verify`, several peers run the same task, and each signs a receipt with
the hash of its result. If one result is wrong, the job's leader acts as the judge. It signs a
verdict and sends the verdict to other peers. Those peers then exclude the accused peer for one day.
The exclusion covers all jobs of the user who owns the judge's machine.

A verdict is valid only if it holds receipts from three different peers for the same task, function
and arguments. These peers are the judge, a witness and the accused peer. The judge's result must
equal the witness's result, and the accused peer's result must differ. Because its receipt is
required, a peer can't be accused unless it has signed the disputed result. A verdict holds only
hashes, so it does not reveal any result.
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
"""The length to which a result's BLAKE3 hash is truncated in a receipt. This length is enough
because a cheating peer would need a second preimage of an honest result, not just a collision.
"""
VERDICT_BYTES_MAX: Final = 32 << 10
"""The largest size of a verdict, which leaves room for three receipts of the largest size."""
QUARANTINE_S: Final = 86_400
"""The time for which an accused peer is excluded. The exclusion ends because a faulty machine may
be repaired. To exclude a machine permanently, use `grid revoke`.
"""
CLOCK_SKEW_S_MAX: Final = 3600
"""The furthest that a verdict's time may lie in the future, since machines' clocks differ."""


class Receipt(msgspec.Struct, array_like=True, frozen=True):
    """A peer's signed statement of the results that it computed for consecutive tasks.

    The tasks belong to one group of calls, such as one `grid.map`, and `stage` is that group's
    number. `function` identifies the tasks' function, and `segment` identifies their arguments.
    `hashes` holds `HASH_BYTES` bytes for each result, starting with the task numbered `lo`.
    """

    job: codec.Bytes32
    stage: int
    function: bytes
    segment: bytes
    lo: int
    hashes: bytes


class Verdict(msgspec.Struct, array_like=True, frozen=True):
    """A judge's signed statement that a peer's result for the task numbered `task` is wrong.

    `receipts` holds the receipts of the accused, the judge and the witness, in that order. `at_s`
    is the Unix time of the verdict.
    """

    task: int
    receipts: tuple[Signed, Signed, Signed]
    at_s: Annotated[int, msgspec.Meta(ge=0)]


class Finding(NamedTuple):
    """The conclusion from a valid verdict: `peer` returned a wrong result in `job`.

    `owner` is the user who owns the judge's machine. That user's jobs avoid the peer until the Unix
    time `until_s`.
    """

    peer: PeerId
    owner: bytes
    job: bytes
    until_s: int


def check_evidence(
    evidence: Evidence, check: Callable[[Chain], Certificate], now_s: float
) -> Finding:
    """Verify a verdict and its receipts, and return the conclusion.

    `check` verifies the judge's certificate chain, and its exceptions propagate. Raises
    RefusedError, BadSignature or CodecError if the evidence is invalid or has expired.
    """
    if len(evidence.verdict.payload) > VERDICT_BYTES_MAX:
        raise RefusedError(
            f"the verdict has {len(evidence.verdict.payload)} bytes, "
            f"but at most {VERDICT_BYTES_MAX} are allowed"
        )
    certificate = check(evidence.chain)
    judge, verdict = open_signed(evidence.verdict, VERDICT_DOMAIN, Verdict)
    if not now_s - QUARANTINE_S < verdict.at_s < now_s + CLOCK_SKEW_S_MAX:
        raise RefusedError(
            f"the verdict has expired or is from the future: it is dated {verdict.at_s}, "
            f"and the current time is {now_s:.0f}"
        )
    signers, receipts = zip(
        *(open_signed(each, RECEIPT_DOMAIN, Receipt) for each in verdict.receipts), strict=True
    )
    accused, second_signer, _witness = signers
    is_judges_own = judge == second_signer and judge == peer_id(certificate.key)
    if not is_judges_own or len(set(signers)) < len(signers):
        raise RefusedError(
            "the verdict lacks its judge's own result, or a result from a separate witness"
        )
    if len({(each.job, each.stage, each.function, each.segment) for each in receipts}) > 1:
        raise RefusedError("the verdict compares the results of different calls")
    accused_hash, judge_hash, witness_hash = (_hash_of(each, verdict.task) for each in receipts)
    if accused_hash == judge_hash or witness_hash != judge_hash:
        raise RefusedError(
            "the verdict's receipts don't show that the accused peer's result is wrong"
        )
    return Finding(accused, bytes(certificate.owner), receipts[0].job, verdict.at_s + QUARANTINE_S)


def _hash_of(receipt: Receipt, task: int) -> bytes:
    offset = (task - receipt.lo) * HASH_BYTES
    if not 0 <= offset <= len(receipt.hashes) - HASH_BYTES:
        raise RefusedError(
            f"the receipt that starts at task {receipt.lo} has no hash for task {task}"
        )
    return receipt.hashes[offset : offset + HASH_BYTES]
