"""Defines the signed statements with which peers hand out a job's tasks and report their results.

An epoch is one numbered term of a job's leadership. Tasks are numbered within a stage. There are
three statements:

- A `Declaration`, signed by the leader, gives a stage's function and options.
- A `Grant` transfers ranges of tasks to another peer. The peer that holds the tasks signs it.
- A `Completion`, signed by the peer that ran tasks, reports their results to the leader.

To run a task, a peer needs a valid grant, declaration and job description. All three must name the
same job. The grant and the declaration must also name the same epoch.

To keep signing cheap, one signature covers a whole statement, however many tasks it lists. Signed
bytes are sent unchanged, and `open_signed` decodes them only after verifying them. Each kind of
statement has its own signing domain, so that a signature cannot be reused for another kind.
"""

from __future__ import annotations

import struct
from typing import Any, Final, TypeVar

import msgspec

from dht.core.identity import Identity, PeerId, peer_id, verify
from grid.ipc.attempts import Cause
from grid.ipc.ranges import Range, StageRange, TaskRange
from grid.protocol import codec, limits
from grid.protocol.errors import FencedError, RefusedError
from grid.protocol.resources import Gpus, Resources

DECLARATION_DOMAIN: Final = "grid/stage/1"
GRANT_DOMAIN: Final = "grid/bundle/1"
COMPLETION_DOMAIN: Final = "grid/completion/1"

EXCEPTION_BLOB: Final = struct.Struct("<4x32sI")
"""The hash and size of a blob that holds a large exception. No pickled exception is this short."""

T = TypeVar("T")


class Signed(msgspec.Struct, array_like=True, frozen=True):
    """An encoded value, its signer's public key, and the signature.

    Do not trust `payload` until `open_signed` has verified it.
    """

    payload: bytes
    key: bytes
    signature: bytes


def sign(value: Any, domain: str, identity: Identity) -> Signed:
    """Encode `value` canonically, and sign it with `identity` in `domain`."""
    payload = codec.encode(value)
    return Signed(payload, identity.public, identity.sign(domain, payload))


def open_signed(signed: Signed, domain: str, type_: type[T]) -> tuple[PeerId, T]:
    """Return the signer's id and the verified value. Raises BadSignature or CodecError."""
    verify(signed.key, domain, signed.payload, signed.signature)
    return peer_id(signed.key), codec.decode(signed.payload, type_)


class StageOptions(msgspec.Struct, array_like=True, frozen=True):
    """The options for running a stage's tasks. For the timeout and the memory, 0 means no limit."""

    retries: int = 0
    task_timeout_s: float = 0.0
    cpus: int = 1
    memory_bytes: int = 0
    tags: tuple[str, ...] = ()
    """The labels, such as "gpu", that a machine must have to run the tasks."""
    pure: bool = True
    """True if the tasks have no side effects, so that running extra copies of them is harmless."""
    gpus: Gpus = 0.0
    seed: int = 0
    """If not 0, the tasks' seeds are derived from this number instead of from the stage's, which is
    new when a nested stage's parent runs again. Only jobs with `Trait.ACTORS` set it.
    """
    per_machine: tuple[int, int] | None = None
    """The number of a pool, and how many of its calls each machine may run at once. Only jobs with
    `Trait.AS_IS` set it.
    """

    @property
    def needs(self) -> Resources:
        """The resources that each task needs."""
        return Resources(max(1, self.cpus), self.memory_bytes, self.gpus, frozenset(self.tags))


class Declaration(msgspec.Struct, array_like=True, frozen=True):
    """The leader's description of a stage, which it signs once in each epoch."""

    job: bytes
    epoch: int
    stage: int
    function: bytes
    """The BLAKE3 hash of the pickled function. Peers download the function by this hash."""
    function_size: int
    name: str
    options: StageOptions
    same: bytes = b""
    """An id of the function that stays the same when a new leader reruns the script. It is empty if
    the hash in the field `function` is stable enough to serve as that id.
    """


class SegmentRef(msgspec.Struct, array_like=True, frozen=True):
    """A reference to a segment, which holds the pickled arguments of consecutive tasks.

    The segment covers `count` tasks, starting at task `first`. `blob` and `size` are its hash and
    size. `refs` holds the hashes of the stored objects and files that the tasks will read.
    """

    stage: int
    first: int
    count: int
    blob: bytes
    size: int
    refs: tuple[bytes, ...] = ()


class Grant(msgspec.Struct, array_like=True, frozen=True):
    """A transfer of tasks from the signing peer to the peer `to`.

    The giver stays responsible for the tasks until the receiver acknowledges the grant.
    """

    job: bytes
    epoch: int
    to: bytes
    number: int
    """The giver's serial number for the grant, which the acknowledgement repeats."""
    works: tuple[StageRange, ...]
    """The tasks, as half-open ranges (stage, lo, hi)."""
    segments: tuple[SegmentRef, ...]
    """References to the arguments of all those tasks."""
    attempts: tuple[tuple[int, int, int], ...] = ()
    """A tuple (stage, task number, attempt) for each task that is being retried."""
    pace_us: tuple[tuple[int, int], ...] = ()
    """Pairs (stage, microseconds per task), as measured by the giver."""
    stay_ms: int = 0
    """The time for which the receiver must not pass the tasks on. It is set when the receiver
    already stores the data that the tasks read, so that the tasks stay with their data.
    """
    probed: tuple[StageRange, ...] = ()
    """The ranges (stage, lo, hi) of tasks that gave different results on different machines. Only
    `--verify` compares results in this way. The worker watches these tasks for causes of the
    difference, such as reading the clock (see `wire.Run.probe`).
    """


class ResultRange(msgspec.Struct, array_like=True, frozen=True):
    """The results of the tasks [lo, hi) of a stage.

    They are part of a segment, which holds the pickled results of consecutive tasks.
    """

    stage: int
    function: bytes
    """The id of the function that the tasks ran."""
    lo: int
    hi: int
    first: int
    """The segment starts with the result of the task with this number."""
    inline: bytes
    """The segment itself, if it is small."""
    blob: bytes
    """The hash under which a large segment can be downloaded, or b"" if it is in `inline`."""
    size: int
    elapsed_us: int
    segment: bytes = b""
    """The `segment_name` of the tasks' arguments. A new leader needs it to check that the result
    still applies, since its run of the script may have produced other arguments.
    """
    receipt: bytes = b""
    """With `--verify`, the signature of these results' `grid.protocol.evidence.Receipt`."""


def segment_name(first: int, digest: bytes) -> bytes:
    """Return the id of a segment of arguments, made of its first task's number and its hash."""
    return first.to_bytes(8, "big") + digest


class TaskFailure(msgspec.Struct, array_like=True, frozen=True):
    """A report that the task numbered `index` failed. The leader decides whether to retry it.

    `exception` is the pickled exception, an `EXCEPTION_BLOB`, or empty. `function` and `segment`
    are as in `ResultRange`.
    """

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
    cause: Cause | None = None


class Completion(msgspec.Struct, array_like=True, frozen=True):
    """A batch of results and failures that a peer reports to the leader, in the order they
    occurred.

    `number` counts the batches within one `session`. A peer starts a new session when it is
    restarted, or when it returns to a job that it had left.
    """

    job: bytes
    epoch: int
    number: int
    results: tuple[ResultRange, ...]
    failures: tuple[TaskFailure, ...] = ()
    session: int = 0


def check_declaration(signed: Signed, job: bytes, epoch: int, leader: PeerId) -> Declaration:
    """Return the declaration if `leader` signed it for this job and epoch.

    Raises FencedError for another epoch, and RefusedError, BadSignature or CodecError otherwise.
    """
    signer, declaration = open_signed(signed, DECLARATION_DOMAIN, Declaration)
    if declaration.job != job:
        raise RefusedError("the declaration belongs to another job")
    if declaration.epoch != epoch:
        raise FencedError(f"the declaration is for epoch {declaration.epoch}, not {epoch}")
    if signer != leader:
        raise RefusedError("the declaration is not signed by the job's leader")
    if declaration.function_size > limits.FUNCTION_BYTES_MAX:
        raise RefusedError(
            f"the function is too large: {declaration.function_size} bytes "
            f"(at most {limits.FUNCTION_BYTES_MAX})"
        )
    return declaration


def check_grant(
    signed: Signed, giver: PeerId, to: PeerId, job: bytes, epoch: int
) -> tuple[Grant, list[TaskRange]]:
    """Return a grant and its ranges if `giver` signed it for the peer `to`, in this job and epoch.

    The grant must also refer to the arguments of every task in it. Raises FencedError for another
    epoch, and RefusedError, BadSignature or CodecError otherwise.
    """
    signer, grant = open_signed(signed, GRANT_DOMAIN, Grant)
    if signer != giver or grant.to != to:
        raise RefusedError("the grant is not signed by its sender, or is not for this peer")
    if grant.job != job:
        raise RefusedError("the grant belongs to another job")
    if grant.epoch != epoch:
        raise FencedError(f"the grant is for epoch {grant.epoch}, not {epoch}")
    ranges_by_stage: dict[int, list[Range]] = {}
    for segment in sorted(grant.segments, key=lambda s: (s.stage, s.first)):
        if (
            segment.count <= 0
            or segment.first < 0
            or segment.first + segment.count > limits.TASKS_MAX
        ):
            raise RefusedError(
                f"a segment is empty or out of bounds: it has {segment.count} tasks, "
                f"starting at task {segment.first}"
            )
        ranges = ranges_by_stage.setdefault(segment.stage, [])
        if ranges and segment.first < ranges[-1][1]:
            raise RefusedError(
                f"two segments overlap: one covers the tasks {ranges[-1]}, "
                f"and the next starts at task {segment.first}"
            )
        ranges.append((segment.first, segment.first + segment.count))
    works = [TaskRange(*work) for work in grant.works]
    # Each range must be covered without a gap. The segments are sorted, so one pass shows that.
    for work in works:
        covered_until = work.lo
        for lo, hi in ranges_by_stage.get(work.stage, ()):
            if lo <= covered_until < hi:
                covered_until = hi
        if not work.lo < work.hi <= covered_until:
            raise RefusedError(f"the grant names tasks without their arguments: {work}")
    return grant, works
