"""Converts between the results of tasks and the votes that `--verify` compares.

With `--verify`, a task may run on several machines so that a wrong result is noticed. Each run of a
task becomes a vote for the hash of its result. Once the votes have decided which result is right,
the winning vote is converted back into a result for the scheduler. The job's leader computes each
hash itself, from the very bytes that it will deliver to the script. The peer that ran the tasks has
signed its own hashes in a *receipt*. Those hashes must match the leader's.

The only I/O in this module is reading results that are stored in files.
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
from grid.scheduler.verify.decision import Vote
from grid.scheduler.verify.validator import DecidedTask
from grid.storage import payload as payloads
from grid.storage.payload import Payload
from grid.worker import result_hashes


class Run(NamedTuple):
    """The data of one run of a task, which a `Vote` carries as its `item`."""

    body: Payload
    """The serialized result, or the pickled exception if the task failed."""
    elapsed_us: int
    receipt: Signed | None = None
    """The peer's signature on the hashes of this result and of all results sent with it."""
    failure: wire.Failed | None = None


def vote_of(peer: PeerId, owner: bytes, hash_: bytes, run: Run) -> Vote:
    """Return the vote for a successful run. `owner` identifies the person to whom `peer` belongs.

    A task may use machine-dependent inputs, such as the clock. The worker records such uses as
    flags in the result. These flags are copied into the vote.
    """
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
    """Return the vote for a failed run.

    The hash leaves out the traceback, which contains paths that differ between machines and is only
    ever shown as text.
    """
    hash_ = blake3(
        codec.encode((failure.kind, failure.type_name, failure.message, exception))
    ).digest()
    return Vote(peer, owner, hash_, Run(exception, failure.elapsed_us, None, failure), failed=True)


def explain(right: Vote, other: Vote) -> str:
    """Return a harmless cause for the difference between two results, or "" if none is found.

    Results that are too large are not read. `differences.explain` examines all other results.
    """
    if right.failed or other.failed:
        return ""
    if payloads.size_of(right.item.body) > differences.BYTES_MAX:
        return differences.LARGE
    if payloads.size_of(other.item.body) > 2 * differences.BYTES_MAX:
        return ""
    return differences.explain(payloads.read(right.item.body), payloads.read(other.item.body))


class Batch(msgspec.Struct):
    """The results of tasks [lo, hi), which one peer has computed."""

    peer: PeerId
    lo: int
    hi: int
    body: Payload
    elapsed_us: int


def batches(decisions: Sequence[DecidedTask]) -> Iterator[Batch]:
    """Yield the winning results of the decisions, and skip the failures.

    Results are voted on one by one, but the job's log needs an event for each batch. To save
    events, consecutive results that arrived under one receipt are joined into one batch again.
    """
    receipt = None
    # Each batch comes with the pickles that will be joined into its body. That list is empty for a
    # result that cannot be joined, such as a large one or one with buffers.
    groups: list[tuple[Batch, list[bytes]]] = []
    for task, decision, _, _ in decisions:
        vote = decision.witnesses[0]
        if vote.failed:
            continue
        pickles = result_hashes.plain(vote.item.body)[:1]
        last, last_pickles = groups[-1] if groups else (None, [])
        # Extend the last batch if both can be joined, are adjacent and share a receipt.
        if last and pickles and last_pickles and last.hi == task and vote.item.receipt is receipt:
            last.hi, last.elapsed_us = task + 1, last.elapsed_us + vote.item.elapsed_us
            last_pickles += pickles
        else:
            groups.append(
                (Batch(vote.peer, task, task + 1, vote.item.body, vote.item.elapsed_us), pickles)
            )
        receipt = vote.item.receipt
    for batch, pickles in groups:
        if pickles:
            batch.body = result_hashes.join(pickles)
        yield batch
