"""Turns what a peer reports into votes, and the votes that have won back into results. No I/O but
to read results.

The leader hashes the very bytes that it will deliver; a helper's signature has to fit those hashes.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import NamedTuple

import msgspec
from blake3 import blake3

from dht.core.identity import PeerId
from grid.ipc import wire
from grid.ipc.verification import LOCAL, PROBED, READS
from grid.protocol import codec
from grid.protocol.signed import Signed
from grid.scheduler.verify import differences
from grid.scheduler.verify.ruling import Vote
from grid.scheduler.verify.validator import Decision
from grid.storage import payload as payloads
from grid.storage.payload import Payload
from grid.worker import result_hashes


class Run(NamedTuple):
    """A vote's item. body: one task's segment, or the pickled exception of its `failure`."""

    body: Payload
    elapsed_us: int
    receipt: Signed | None = None
    failure: wire.Failed | None = None


def vote_of(peer: PeerId, owner: bytes, hash_: bytes, run: Run) -> Vote:
    """Return the vote for a result."""
    flags = result_hashes.flags_of(run.body)
    return Vote(
        peer,
        owner,
        hash_,
        run,
        probed=bool(flags & PROBED),
        reads=flags & sum(READS),
        local=bool(flags & LOCAL),
    )


def vote_of_failure(peer: PeerId, owner: bytes, failure: wire.Failed, exception: bytes) -> Vote:
    """Return the vote for a failure. Its traceback names paths of its machine, and is only text."""
    hash_ = blake3(
        codec.encode((failure.kind, failure.type_name, failure.message, exception))
    ).digest()
    return Vote(peer, owner, hash_, Run(exception, failure.elapsed_us, None, failure), failed=True)


def explain(right: Vote, other: Vote) -> str:
    """See `differences.explain`."""
    if right.failed or other.failed:
        return ""
    if payloads.size_of(right.item.body) > differences.BYTES_MAX:
        return differences.LARGE
    if payloads.size_of(other.item.body) > 2 * differences.BYTES_MAX:
        return ""
    return differences.explain(payloads.read(right.item.body), payloads.read(other.item.body))


class Batch(msgspec.Struct):
    """Tasks [lo, hi) as one peer has done them."""

    peer: PeerId
    lo: int
    hi: int
    body: Payload
    elapsed_us: int


def batches(decisions: Sequence[Decision]) -> Iterator[Batch]:
    """Yield the results that count, those together that came so: the log has an event for each
    batch.
    """
    receipt = None
    groups: list[tuple[Batch, list[bytes]]] = []
    for task, ruling, _, _ in decisions:
        vote = ruling.witnesses[0]
        if vote.failed:
            continue
        pickles = result_hashes.plain(vote.item.body)[:1]
        if (
            pickles
            and groups
            and groups[-1][1]
            and groups[-1][0].hi == task
            and vote.item.receipt is receipt
        ):
            batch, earlier = groups[-1]
            batch.hi, batch.elapsed_us = task + 1, batch.elapsed_us + vote.item.elapsed_us
            earlier += pickles
        else:
            groups.append(
                (Batch(vote.peer, task, task + 1, vote.item.body, vote.item.elapsed_us), pickles)
            )
        receipt = vote.item.receipt
    for batch, pickles in groups:
        if pickles:
            batch.body = result_hashes.join(pickles)
        yield batch
