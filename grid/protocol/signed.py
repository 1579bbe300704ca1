"""What leaves a peer for another one, signed: stage declarations, grants of ranges, completions.

Rules:
- a peer runs nothing it can't trace: grant (signed by its giver, a member) → declaration (signed by
  the epoch's leader) → spec (signed by the submitter), the same job and epoch in all three;
- one signature a message, whatever its number of ranges;
- signed bytes are sent as they were signed and decoded after the check, under a domain of their
  own. No I/O.
"""

from __future__ import annotations

from typing import Any, Final, TypeVar

import msgspec

from dht.core.identity import Identity, PeerId, peer_id, verify
from grid.ipc.ranges import TaskRange
from grid.protocol import codec, limits
from grid.protocol.errors import FencedError, RefusedError

DECLARATION_DOMAIN: Final = "grid/stage/1"
GRANT_DOMAIN: Final = "grid/bundle/1"
COMPLETION_DOMAIN: Final = "grid/completion/1"

T = TypeVar("T")


class Signed(msgspec.Struct, array_like=True, frozen=True):
    """Bytes, the signer's key, the signature. Use nothing of `payload` before `open_signed`."""

    payload: bytes
    key: bytes
    signature: bytes


def sign(value: Any, domain: str, identity: Identity) -> Signed:
    """Encode canonically and sign."""
    payload = codec.encode(value)
    return Signed(payload, identity.public, identity.sign(domain, payload))


def open_signed(signed: Signed, domain: str, type_: type[T]) -> tuple[PeerId, T]:
    """Return (signer, value). Raises BadSignature, CodecError."""
    verify(signed.key, domain, signed.payload, signed.signature)
    return peer_id(signed.key), codec.decode(signed.payload, type_)


class StageOptions(msgspec.Struct, array_like=True, frozen=True):
    """What a peer must know to run a stage's tasks. 0: no limit."""

    retries: int = 0
    task_timeout_s: float = 0.0
    cpus: int = 1
    memory_bytes: int = 0
    tags: tuple[str, ...] = ()
    pure: bool = True

    def fits(self, tags: frozenset[str], memory_bytes: int) -> bool:
        """Return whether a peer with these tags and memory (0: no bound) can run the stage."""
        return tags.issuperset(self.tags) and (
            not memory_bytes or self.memory_bytes <= memory_bytes
        )


class Declaration(msgspec.Struct, array_like=True, frozen=True):
    """A stage as its leader declares it, once per epoch. The function is a blob."""

    job: bytes
    epoch: int
    stage: int
    function: bytes  # BLAKE3
    function_size: int
    name: str
    options: StageOptions
    same: bytes = b""  # what names the function in any epoch, where its hash doesn't


class SegmentRef(msgspec.Struct, array_like=True, frozen=True):
    """The arguments of tasks [first, first + count), by hash. `refs`: blobs the tasks will read."""

    stage: int
    first: int
    count: int
    blob: bytes
    size: int
    refs: tuple[bytes, ...] = ()


class Grant(msgspec.Struct, array_like=True, frozen=True):
    """Ranges that change hands. The giver goes on claiming them until the thief acknowledges."""

    job: bytes
    epoch: int
    to: bytes
    number: int
    works: tuple[tuple[int, int, int], ...]
    segments: tuple[SegmentRef, ...]
    attempts: tuple[tuple[int, int, int], ...] = ()  # (stage, index, attempt) where not 0
    # (stage, microseconds a task) as the giver measured it
    pace_us: tuple[tuple[int, int], ...] = ()
    stay_ms: int = 0  # their data is with the thief: so long it passes none of them on
    # ranges whose results have differed (`wire.Run.probe`)
    probed: tuple[tuple[int, int, int], ...] = ()


class ResultRange(msgspec.Struct, array_like=True, frozen=True):
    """Tasks [lo, hi) are done. Their results begin at lo - first in one result segment."""

    stage: int
    function: bytes
    lo: int
    hi: int
    first: int
    inline: bytes
    blob: bytes  # b"" when inline
    size: int
    elapsed_us: int
    # `segment_name` of the arguments: a later leader may have declared other ones, or elsewhere
    segment: bytes = b""
    receipt: bytes = b""  # with --verify: the signature of their `grid.protocol.evidence.Receipt`


def segment_name(first: int, digest: bytes) -> bytes:
    """Return what names a task's arguments: their BLAKE3, and their place in the stage."""
    return first.to_bytes(8, "big") + digest


class TaskFailure(msgspec.Struct, array_like=True, frozen=True):
    """One task that failed where it ran; whether it runs again is its leader's choice."""

    stage: int
    function: bytes
    index: int
    kind: str
    type_name: str
    message: str
    traceback: str
    exception: bytes
    elapsed_us: int
    segment: bytes = b""


class Completion(msgspec.Struct, array_like=True, frozen=True):
    """A batch of what a peer finished, in the order it finished. `number` counts the batches of one
    `session`: a peer that was restarted, or left the job and came back, begins a new one.
    """

    job: bytes
    epoch: int
    number: int
    results: tuple[ResultRange, ...]
    failures: tuple[TaskFailure, ...] = ()
    session: int = 0


def check_declaration(signed: Signed, job: bytes, epoch: int, leader: PeerId) -> Declaration:
    """Return the declaration if this epoch's leader signed it. Raises RefusedError."""
    signer, declaration = open_signed(signed, DECLARATION_DOMAIN, Declaration)
    if declaration.job != job:
        raise RefusedError("the declaration belongs to another job")
    if declaration.epoch != epoch:
        raise FencedError(f"the declaration is of epoch {declaration.epoch}, not {epoch}")
    if signer != leader:
        raise RefusedError("the declaration is not signed by the job's leader")
    if declaration.function_size > limits.FUNCTION_BYTES_MAX:
        raise RefusedError("the function is over its bound")
    return declaration


def check_grant(
    signed: Signed, giver: PeerId, to: PeerId, job: bytes, epoch: int
) -> tuple[Grant, list[TaskRange]]:
    """Return the grant and its ranges. Raises RefusedError unless `giver` signed it for `to`."""
    signer, grant = open_signed(signed, GRANT_DOMAIN, Grant)
    if signer != giver or grant.to != to:
        raise RefusedError("the grant is not from its sender, or not for this peer")
    if grant.job != job:
        raise RefusedError("the grant belongs to another job")
    if grant.epoch != epoch:
        raise FencedError(f"the grant is of epoch {grant.epoch}, not {epoch}")
    covered: dict[int, list[tuple[int, int]]] = {}
    for segment in sorted(grant.segments, key=lambda s: (s.stage, s.first)):
        if (
            segment.count <= 0
            or segment.first < 0
            or segment.first + segment.count > limits.TASKS_MAX
        ):
            raise RefusedError("a segment without tasks")
        ranges = covered.setdefault(segment.stage, [])
        if ranges and segment.first < ranges[-1][1]:
            raise RefusedError("segments that overlap")
        ranges.append((segment.first, segment.first + segment.count))
    works = [TaskRange(*work) for work in grant.works]
    for work in works:
        at = work.lo
        for lo, hi in covered.get(work.stage, ()):
            if lo <= at < hi:
                at = hi
        if not work.lo < work.hi <= at:
            raise RefusedError("the grant names tasks without their arguments")
    return grant, works
