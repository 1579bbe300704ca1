"""What a job is: its signed specification, its name, the states it can be in, its outcome.

Rules: a JobId is the BLAKE3 hash of the signed payload, so a resent spec is the same job and two
submits are two (nonce). The submitter signs; whoever reads a spec checks it with `open_spec` before
it believes a word. No I/O.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Annotated, Any, Final, NewType

import msgspec
from blake3 import blake3

from dht.core.identity import Identity, PeerId, peer_id, verify
from dht.core.membership import Certificate, Chain, Role
from grid.protocol import codec, features
from grid.protocol.errors import RefusedError

JobId = NewType("JobId", bytes)
BlobId = bytes

SPEC_DOMAIN: Final = "grid/job/1"
FORMAT_1_FIELDS: Final = 18
"""A spec of format 1 ends with `owner_name`."""

PENDING: Final = "pending"
RUNNING: Final = "running"
FINISHED: Final = "finished"
FAILED: Final = "failed"
CANCELLED: Final = "cancelled"
FINAL: Final = frozenset({FINISHED, FAILED, CANCELLED})


class BlobRef(msgspec.Struct, array_like=True, frozen=True):
    """A blob and its size in bytes."""

    id: bytes
    size: int


class Stored(msgspec.Struct, array_like=True, frozen=True):
    """Bytes [offset, offset + size) of a blob. `peers`: who held it when this was recorded."""

    blob: bytes
    blob_size: int
    offset: int
    size: int
    peers: tuple[bytes, ...] = ()


class JobOptions(msgspec.Struct, array_like=True, frozen=True):
    """Options of a whole job; a stage's own beat them. 0 and () mean: no limit, none."""

    retries: int = 0
    task_timeout_s: float = 0.0
    timeout_s: float = 0.0
    cpus: int = 1
    memory_bytes: int = 0
    tags: tuple[str, ...] = ()
    replicas: int = 5
    """Under the worst churn measured, 3 % of groups of five long-running replicas lose their
    majority within 24 hours. With three random ones it is 60 %.
    """
    strict: bool = False
    alone_after_s: float = 120.0
    """When a majority of the replicas can't be reached, output waits so long for them: they may be
    going on with the job, and show something else. A laptop that wakes has its network back by
    then.
    """
    network: bool = False
    verify: Annotated[str, msgspec.Meta(max_length=32)] = ""
    """See `grid.ipc.verification.parse_mode`."""


class JobSpec(msgspec.Struct, array_like=True, frozen=True):
    """All that a peer must know to run a job. `code`: an archive of the submitter's folders."""

    nonce: bytes
    grid: bytes
    submitter: bytes  # ed25519 public key
    owner: bytes
    name: str
    script: str  # path inside the archive
    argv: tuple[str, ...]
    code: BlobRef
    python: str  # "3.11"
    seed: int
    created_s: codec.Time
    options: JobOptions = JobOptions()
    lock: BlobRef | None = None
    inputs: BlobRef | None = None
    stdin: BlobRef | None = None
    env: tuple[tuple[str, str], ...] = ()  # language and time zone
    replicas: tuple[bytes, ...] = ()
    owner_name: str = ""
    cwd: str = ""  # path inside the archive of the folder in which the script starts
    # folders that the script may read and that did not come along, relative to `cwd`
    left: tuple[str, ...] = ()
    # all inputs are fetched before the first task; else where a task is given one
    lay_out: bool = False
    # names of what else lies beside the script, as in the archive (JSON)
    unsent: BlobRef | None = None
    sealed_env: bytes = b""  # `--env`: see grid/protocol/sealing.py
    needs: features.Names = ()  # features without which a peer may not run the job; see `sign_spec`

    @classmethod
    def from_earlier_layout(cls, payload: bytes) -> JobSpec | None:
        """Return the spec that the release 19180a6 signed (format 1), or None if this isn't one.

        Its options had the text `verify`, which had no effect, where `alone_after_s` is. All other
        fields are a prefix of today's. The job needs a feature, because the release 871222d can't
        read its spec. `codec.decode` calls this.
        """
        try:
            fields = codec.decode(payload, list[Any])
            options = fields[cls.__struct_fields__.index("options")]
            place = JobOptions.__struct_fields__.index("alone_after_s")
            if (
                len(fields) != FORMAT_1_FIELDS
                or not isinstance(options, list)
                or not isinstance(options[place], str)
            ):
                return None
            options[place] = JobOptions().alone_after_s
            spec = codec.decode(codec.encode(fields), cls)
        except (codec.CodecError, IndexError, TypeError, ValueError, RecursionError):
            return None
        return msgspec.structs.replace(spec, needs=(features.FORMAT_1,))


def is_format_1(payload: bytes) -> bool:
    """Return True if the release 19180a6 wrote this spec."""
    return JobSpec.from_earlier_layout(payload) is not None


class SignedSpec(msgspec.Struct, array_like=True, frozen=True):
    """The spec as its submitter signed it, with the chain that makes the submitter a member."""

    payload: bytes
    signature: bytes
    chain: Chain


def job_id(payload: bytes) -> JobId:
    """BLAKE3 of the signed bytes."""
    return JobId(blake3(payload).digest())


def sign_spec(spec: JobSpec, identity: Identity, chain: Chain) -> SignedSpec:
    """The submitter's signature over the canonical bytes."""
    assert spec.submitter == identity.public
    # An empty last field is left out, so that a job without needs has the same bytes and the same
    # id in every release.
    payload = codec.encode(spec if spec.needs else msgspec.structs.astuple(spec)[:-1])
    return SignedSpec(payload, identity.sign(SPEC_DOMAIN, payload), chain)


def open_spec(
    signed: SignedSpec, check: Callable[[Chain], Certificate], grid: bytes
) -> tuple[JobId, JobSpec]:
    """Verify and decode. Raises RefusedError, BadSignature, and what `check` raises."""
    spec = codec.decode(signed.payload, JobSpec)
    if spec.grid != grid:
        raise RefusedError("the job belongs to another grid")
    certificate = check(signed.chain)
    if certificate.key != spec.submitter:
        raise RefusedError("the job is not signed by its submitter")
    if certificate.owner != spec.owner:
        raise RefusedError("the job names an owner its submitter does not belong to")
    if not certificate.roles & Role.SUBMIT:
        raise RefusedError("its submitter may not submit")
    verify(spec.submitter, SPEC_DOMAIN, signed.payload, signed.signature)
    return job_id(signed.payload), spec


def first_leader(spec: JobSpec) -> PeerId:
    """The submitter's peer leads epoch 1."""
    return peer_id(spec.submitter)


class OutputFile(msgspec.Struct, array_like=True, frozen=True):
    """What the driver left: a file, a symbolic link (the bytes say where it leads) or an empty
    folder, as the mode says.

    Its name is relative to the folder in which the script started, its bytes are [start, start +
    size) of the blob.
    """

    name: str
    blob: BlobRef
    mode: int = 0o644
    start: int = 0
    size: int = 0
    time_ns: int = 0  # of the last change


class Outcome(msgspec.Struct, array_like=True, frozen=True):
    """How a job ended. exit_code: the driver's, or None if it never ended by itself."""

    state: str
    exit_code: int | None
    error: str = ""
    ended_s: codec.Time = 0.0
    files: tuple[OutputFile, ...] = ()
    stdout_bytes: int = 0
    stderr_bytes: int = 0
    recovered: bool = False
    signal: int = 0  # that ended the driver
    code: str = ""  # of the error, for programs
