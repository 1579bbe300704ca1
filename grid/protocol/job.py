"""Defines a job's signed description (its spec), its states and its outcome.

A job is a script that a user has submitted to the grid. The peer on the user's machine is the job's
submitter, and signs the spec. Every other peer must verify a spec with `open_spec` before using it.
Large data, such as the job's code, is stored in blobs. The spec holds only their hashes.

A job's id is the BLAKE3 hash of the signed bytes, so a spec that is sent twice is still one job.
Each spec includes a random nonce, so submitting the same script twice creates two jobs.
"""

from __future__ import annotations

import enum
import re
import stat
from collections.abc import Callable
from typing import Annotated, Any, Final, NewType, TypeAlias

import msgspec
from blake3 import blake3

from dht.core.identity import Identity, PeerId, peer_id, verify
from dht.core.membership import Certificate, Chain, Role
from grid.ipc.job_numbers import ARRAY_CHARS_MAX
from grid.ipc.units import IDLE_S_MAX, STOP_S, STOP_S_MAX
from grid.ipc.units import PRIORITY_MAX as PRIORITY_MAX
from grid.ipc.wire import JobKind as JobKind
from grid.protocol import codec
from grid.protocol.branches import Branch
from grid.protocol.checkout import Checkout
from grid.protocol.errors import RefusedError
from grid.protocol.resources import Gpus
from grid.protocol.traits import NeedNames, Trait

JobId = NewType("JobId", bytes)
BlobId = bytes

SPEC_DOMAIN: Final = "grid/job/1"
FORMAT_1_FIELDS: Final = 18
"""The number of fields in a spec of the first release (format 1). The last is `owner_name`."""

FORMAT_2_FIELDS: Final = 23
"""The number of fields in a spec signed by the second release. The last is `sealed_env`."""

WHEELS_MAX: Final = 512
"""The maximum number of wheels that travel with a job. Large projects have about 300 packages."""
WHEEL_NAME: Final = re.compile(r"(?=.{,255}\Z)\w[\w.]*-[\w.+!]+(-[\w.]+){3,4}\.whl", re.ASCII)
"""The form of a wheel's file name: package, version, an optional build, Python, ABI, platform."""

DEPENDENCIES_MAX: Final = 256
"""The maximum number of earlier jobs that one job waits for or takes files from."""

SESSION_SCRIPT: Final = "session/session"
"""The `script` of a `grid.connect()` session in every release. No such file exists."""

PENDING: Final = "pending"
RUNNING: Final = "running"
FINISHED: Final = "finished"
FAILED: Final = "failed"
CANCELLED: Final = "cancelled"
FINAL: Final = frozenset({FINISHED, FAILED, CANCELLED})


class BlobRef(msgspec.Struct, array_like=True, frozen=True):
    """A blob's hash and its size in bytes."""

    id: bytes
    size: int


class WheelRef(msgspec.Struct, array_like=True, frozen=True):
    """A wheel that travels with a job. Check `name` against `WHEEL_NAME` before using it."""

    name: Annotated[str, msgspec.Meta(max_length=255)]
    blob: BlobRef


class Stored(msgspec.Struct, array_like=True, frozen=True):
    """The location of stored data: `size` bytes at `offset` in a blob.

    `peers` lists the peers that had the blob when the location was recorded.
    """

    blob: bytes
    blob_size: int
    offset: int
    size: int
    peers: tuple[bytes, ...] = ()
    is_file: bool = False
    """True if the blob is a file that a task has written into the job's folder."""


class InPlace(msgspec.Struct, array_like=True, frozen=True):
    """The folder of a job with `--in-place`: its real path, and its inode number."""

    path: str
    inode: int


class Step(msgspec.Struct, array_like=True, frozen=True):
    """A dependency: a job that must end before this one starts. See `grid.peer.steps`."""

    job: Annotated[bytes, msgspec.Meta(min_length=32, max_length=32)]
    name: str
    must_succeed: bool
    folder: str
    """The working folder of that job, relative to the working folder of the job that waits."""

    @property
    def label(self) -> str:
        """The text by which messages name the earlier job."""
        return f"{self.name[:60]} ({self.job.hex()[:8]})"


Steps: TypeAlias = Annotated[tuple[Step, ...], msgspec.Meta(max_length=DEPENDENCIES_MAX)]


LINKED_FOLDERS_MAX: Final = 64
"""The number of shared folders into which a job's links may lead."""


class Placement(msgspec.Struct, array_like=True, frozen=True):
    """The machines to which a detached job may move before it starts."""

    on: bytes = b""
    """The id of the only such machine, or b"" for any that has all of `shares` and `tags`."""
    shares: tuple[str, ...] = ()
    """The folders that the machine must share with jobs, each as "PATH" or "PATH:rw"."""
    tags: tuple[str, ...] = ()
    is_preference: bool = False
    """True if the script should start without a reservation rather than wait, once all connected
    machines have failed to start it (see `grid.peer.queue.watched`).
    """
    never_waits: bool = False
    """True if it should also do so rather than wait for room, or for the machine to return."""


class JobOptions(msgspec.Struct, array_like=True, frozen=True):
    """The options of a whole job. Options passed to a single call, such as `grid.map`, override
    them.

    For timeouts and memory, 0 means no limit.
    """

    retries: int = 0
    task_timeout_s: float = 0.0
    timeout_s: float = 0.0
    cpus: int = 1
    memory_bytes: int = 0
    tags: tuple[str, ...] = ()
    replicas: int = 5
    """The number of peers that store a replica of the job's log. The log records calls, results and
    output.

    We chose the default by simulating a file-sharing network, whose machines often go offline.
    There, a group of five long-running peers has a 3 % chance of losing its majority within 24
    hours. For three random peers, the chance is 60 %.
    """
    strict: bool = False
    """True if the job must pause while most replicas of its log are unreachable. Otherwise the job
    continues on the remaining peers.
    """
    alone_after_s: float = 120.0
    """Output is withheld for this long if most of the log's replicas are unreachable. The
    unreachable peers might be continuing the job and showing different output. The default gives a
    laptop that wakes from sleep enough time to reconnect.
    """
    network: bool = False
    """True if the job may use the network."""
    verify: Annotated[str, msgspec.Meta(max_length=32)] = ""
    """The value of `--verify`, which `grid.ipc.verification.parse_mode` parses."""

    @property
    def compares_results(self) -> bool:
        """True if some tasks run on several machines, whose results must agree."""
        return bool(self.verify)

    @property
    def distrusts_leaders(self) -> bool:
        """True if these options show that the user doesn't trust every machine with the script."""
        return bool(self.verify) or self.replicas == 1


class JobSpec(msgspec.Struct, array_like=True, frozen=True):
    """Everything that a peer must know to run a job."""

    nonce: bytes
    grid: bytes
    """The id of the grid to which the job was submitted."""
    submitter: bytes
    """The Ed25519 public key of the peer that submitted the job."""
    owner: bytes
    """The id of the user who owns the submitting machine, as its certificate gives it."""
    name: str
    script: str
    """The script's path inside the tarball `code`, or its absolute path if it runs in place."""
    argv: tuple[str, ...]
    code: BlobRef
    """A tarball with the script, its modules, and the files that they mention."""
    python: str
    """The version of Python to run, such as "3.11"."""
    seed: int
    """The value from which the job's random number generators are seeded."""
    created_s: codec.Time
    options: JobOptions = JobOptions()
    lock: BlobRef | None = None
    """The list of exact package versions to install."""
    inputs: BlobRef | None = None
    """The manifest that lists the job's input files."""
    stdin: BlobRef | None = None
    """The data for the script's standard input."""
    env: tuple[tuple[str, str], ...] = ()
    """Environment variables that are not secret, such as the submitter's locale and time zone."""
    replicas: tuple[bytes, ...] = ()
    """The ids of the peers that were first chosen to store the job's log."""
    owner_name: str = ""
    cwd: str = ""
    """The path, inside the tarball `code`, of the folder in which the script starts."""
    left: tuple[str, ...] = ()
    """Only stored jobs have folders here, which `unsent` has too."""
    lay_out: bool = False
    """True if a peer must download all input files before it runs its first task. Otherwise a peer
    that only runs tasks fetches a file when a task receives it as an argument.
    """
    unsent: BlobRef | None = None
    """A JSON list of the files that stayed on the user's machine, in the form that
    `grid.packing.unsent` describes.
    """
    sealed_env: bytes = b""
    """The encrypted variables from `--env`. See `env_encryption.py`."""
    needs: NeedNames = ()
    """The job's traits and its release. See `grid.protocol.job_needs`."""
    priority: Annotated[int, msgspec.Meta(ge=-PRIORITY_MAX, le=PRIORITY_MAX)] = 0
    """Among one owner's jobs, those with a higher priority get slots first."""
    gpus: Gpus = 0.0
    """The number of GPUs for each call of the script, unless the call says otherwise."""
    wheels: Annotated[tuple[WheelRef, ...], msgspec.Meta(max_length=WHEELS_MAX)] = ()
    """The packages of `lock` that other machines may be unable to get from an index."""
    platforms: NeedNames = ()
    """The kinds of machine that can load the job's compiled code, such as "compiled for Linux
    x86_64". Empty means any machine.
    """
    reuse: BlobRef | None = None
    """The file that lists the earlier job's results for `--reuse`. See `grid.ipc.reuse.book`."""
    in_place: InPlace | None = None
    """The folder in which the job works on every machine. See `grid.worker.in_place`."""
    after: Steps = ()
    """The jobs for which this one waits. Each is listed after its own dependencies."""
    kind: JobKind | None = None
    """The job's kind, which a signed spec may leave out. Read it only through `kind_of`."""
    reuses: Annotated[bytes, msgspec.Meta(max_length=32)] = b""
    """The id of the job that `--reuse` named. If that job had no results, `reuse` may describe an
    earlier one.
    """
    stdin_path: str = ""
    """The file of `--stdin`, relative to `cwd`, in a job with dependencies. One of them may have
    to write the file first.
    """
    placement: Placement | None = None
    """Set if the queue may choose the machine that leads the job (`grid.peer.queue.placement`)."""
    arguments: str = ""
    """The arguments, for display in job lists. `argv` won't do for a batch job (one of shell
    commands), where it lists the programs that a machine must have.
    """
    is_unreserved: bool = False
    """True for a detached script that skips the queue, because no member has its resources."""
    limits_threads: bool = False
    """True if the user has chosen `options.cpus`. See `grid.worker.thread_limits`."""
    is_coreless: bool = False
    """True for `--cpus 0`. `options.cpus` is then 1, because it is what each task takes."""
    grace_s: Annotated[float, msgspec.Meta(ge=0, le=STOP_S_MAX)] = 0.0
    """The value of `--grace`, or 0 if it is unknown. Read it only through `grace_of`."""
    idle_s: Annotated[float, msgspec.Meta(ge=0, le=IDLE_S_MAX)] = 0.0
    """A shell job ends after it has been idle for this long, unless this is 0."""
    linked: Annotated[tuple[str, ...], msgspec.Meta(max_length=LINKED_FOLDERS_MAX)] = ()
    """The shared folders that the job reads, or has links into. See `grid.packing.shared_links`."""
    variant: Annotated[bytes, msgspec.Meta(max_length=32)] = b""
    """A hash of the arguments, the variables and `--seed`, which tells a repeated job from another
    run of a sweep. It is empty if it is unknown. See `env_encryption.variant`.
    """
    checkout: Checkout | None = None
    """The state of the Git repository from which the job was submitted, if there was one."""
    inherited: tuple[str, ...] = ()
    """The names in `sealed_env` that the user has not typed, and that hold no secret. The machines
    that keep the ended job keep their values too, so that a retry has them.
    """
    array: Annotated[str, msgspec.Meta(max_length=ARRAY_CHARS_MAX)] = ""
    """The value of `#SBATCH --array`, if the job's runs are listed singly."""

    @classmethod
    def from_earlier_layout(cls, payload: bytes) -> JobSpec | None:
        """Decode a spec that the first release (early 0.1.0) signed. Return None for any other
        data.

        That release had an unused text option in the position of `JobOptions.alone_after_s`. Apart
        from that, its spec consists of the first `FORMAT_1_FIELDS` fields of `JobSpec`.
        `codec.decode` calls this method when normal decoding fails.
        """
        try:
            fields = codec.decode(payload, list[Any])
            options = fields[cls.__struct_fields__.index("options")]
            option_index = JobOptions.__struct_fields__.index("alone_after_s")
            if (
                len(fields) != FORMAT_1_FIELDS
                or not isinstance(options, list)
                or not isinstance(options[option_index], str)
            ):
                return None
            options[option_index] = JobOptions().alone_after_s
            return codec.decode(codec.encode(fields), cls)
        except (codec.CodecError, IndexError, TypeError, ValueError, RecursionError):
            return None

    @property
    def is_batch(self) -> bool:
        """True if the job's programs run as commands, which includes one with `--resumable`."""
        return kind_of(self) is JobKind.COMMANDS

    @property
    def is_script(self) -> bool:
        """True if the job's leader runs the user's script."""
        return kind_of(self) is JobKind.SCRIPT

    @property
    def needs_special_machine(self) -> bool:
        """True if the job asks for GPUs or tags."""
        return bool(self.gpus or self.options.tags)

    @property
    def is_placed_script(self) -> bool:
        """True if the job is a script for which the queue chooses a machine."""
        return self.placement is not None and self.is_script

    @property
    def queues(self) -> bool:
        """True if the job needs a reservation to start, unless it has already submitted tasks."""
        return self.placement is not None or self.is_batch


def kind_of(spec: JobSpec) -> JobKind:
    """Return the kind that the job was given when it was submitted."""
    return spec.kind or _implied_kind(spec)


def grace_of(spec: JobSpec) -> float:
    """Return the time between SIGTERM and SIGKILL that the job's programs ask for."""
    return max(spec.grace_s, STOP_S)


def why_nobody_enters(spec: JobSpec) -> tuple[str, str] | None:
    """Return the reason and a hint if not even its owner may open a shell or a port in a job."""
    if spec.options.verify:
        text = "a job with --verify can't be entered, because that could change its results"
        return text, "submit it without --verify to debug it"
    if kind_of(spec) is JobKind.SESSION:
        text = "a job of grid.connect() can't be entered, because it runs in your own process"
        return text, "for a shell on another machine, type: grid shell"
    return None


def _implied_kind(spec: JobSpec) -> JobKind:
    """Return the kind of a spec that states none, as those of releases up to 0.10 never do."""
    if Trait.COMMANDS in spec.needs:
        return JobKind.COMMANDS
    # `TABLES` marks a query of `grid sql`, which never sets `lay_out`.
    if Trait.TABLES in spec.needs and not spec.lay_out:
        return JobKind.QUERY
    return JobKind.SESSION if spec.script == SESSION_SCRIPT else JobKind.SCRIPT


def is_format_1(payload: bytes) -> bool:
    """Return whether the first release (early 0.1.0) wrote this spec."""
    return JobSpec.from_earlier_layout(payload) is not None


class SignedSpec(msgspec.Struct, array_like=True, frozen=True):
    """An encoded `JobSpec`, its signature, and the certificates of the signer's membership."""

    payload: bytes
    signature: bytes
    chain: Chain


def job_id(payload: bytes) -> JobId:
    """Return the id of the job whose encoded spec is `payload`."""
    return JobId(blake3(payload).digest())


def sign_spec(spec: JobSpec, identity: Identity, chain: Chain) -> SignedSpec:
    """Encode a spec and sign it with `identity`, which must be the submitter's."""
    assert spec.submitter == identity.public
    # Trailing fields that the second release lacks are left out if they are unused. A job that uses
    # nothing new thus has the same bytes and the same id in every release. For the same reason,
    # the kind is left out if the other fields imply it.
    if spec.kind is _implied_kind(spec):
        spec = msgspec.structs.replace(spec, kind=None)
    fields = list(msgspec.structs.astuple(spec))
    while len(fields) > FORMAT_2_FIELDS and not fields[-1]:
        fields.pop()
    payload = codec.encode(fields)
    return SignedSpec(payload, identity.sign(SPEC_DOMAIN, payload), chain)


def open_spec(
    signed: SignedSpec, check: Callable[[Chain], Certificate], grid: bytes
) -> tuple[JobId, JobSpec]:
    """Verify a signed spec, and return the job's id and the decoded spec.

    `check` verifies the submitter's certificate chain, and its exceptions propagate. `grid` is the
    id of this peer's grid. Raises RefusedError, BadSignature or CodecError if the spec is invalid.
    """
    spec = codec.decode(signed.payload, JobSpec)
    if spec.grid != grid:
        raise RefusedError("the job belongs to another grid")
    certificate = check(signed.chain)
    if certificate.key != spec.submitter:
        raise RefusedError("the job is not signed by its submitter")
    if certificate.owner != spec.owner:
        raise RefusedError("the job names an owner other than its submitter's owner")
    if not certificate.roles & Role.SUBMIT:
        raise RefusedError("the job's submitter may not submit jobs")
    verify(spec.submitter, SPEC_DOMAIN, signed.payload, signed.signature)
    return job_id(signed.payload), spec


def first_leader(spec: JobSpec) -> PeerId:
    """Return the id of the submitting peer, which runs the script until another peer takes over."""
    return peer_id(spec.submitter)


class Origin(enum.Enum):
    """The ways in which a job can have written an output file (see `cli.comparison`).

    Earlier releases share the stored form. It is the value, in the setuid, setgid and sticky bits
    of `OutputFile.mode`. Only `of` and `stored_in` know that.
    """

    OVERWRITTEN = 0
    APPENDED_TO_SENT = stat.S_ISUID
    BEGUN_BY_APPENDING = stat.S_ISVTX
    """The file was not sent, so the job's has only the new rows."""
    MAY_HAVE_BUILT_ON = stat.S_ISGID
    """The file was not sent, and the job may have kept some of its content, as sqlite3, `touch` and
    `sort -o` do. This also stands for an origin that the machine could not tell.
    """
    CREATED_THEN_APPENDED = stat.S_ISGID | stat.S_ISUID
    """The job has created the file and then appended, perhaps after finding its header missing."""

    @classmethod
    def of(cls, mode: int) -> Origin:
        """Return the origin that an `OutputFile.mode` records."""
        try:
            return cls(mode & _ORIGIN_BITS if stat.S_ISREG(mode) else 0)
        except ValueError:
            return cls.MAY_HAVE_BUILT_ON

    def stored_in(self, mode: int) -> int:
        """Return the `OutputFile.mode` for a file with this origin and this `st_mode`."""
        return mode & ~_ORIGIN_BITS | self.value if stat.S_ISREG(mode) else mode

    @property
    def is_appended(self) -> bool:
        """True if the job is known to have only appended."""
        return self in (Origin.APPENDED_TO_SENT, Origin.BEGUN_BY_APPENDING)


_ORIGIN_BITS: Final = stat.S_ISUID | stat.S_ISGID | stat.S_ISVTX


class OutputFile(msgspec.Struct, array_like=True, frozen=True):
    """A file, symbolic link or empty folder that the script has created or changed."""

    name: str
    """The path, relative to the folder in which the script started."""
    blob: BlobRef
    """The blob that holds the content, as `size` bytes from offset `start`. The content of a
    symbolic link is its target.
    """
    mode: int = 0o644
    """The file's type and permissions, as in `st_mode`, and its `Origin`."""
    start: int = 0
    size: int = 0
    time_ns: int = 0
    """The time of the last modification."""


class Outcome(msgspec.Struct, array_like=True, frozen=True):
    """The record of how a job ended."""

    state: str
    exit_code: int | None
    """The script's exit status, or None if the script did not exit by itself."""
    error: str = ""
    ended_s: codec.Time = 0.0
    files: tuple[OutputFile, ...] = ()
    """The job's output files. A long list is stored separately, as `listing.py` describes."""
    stdout_bytes: int = 0
    stderr_bytes: int = 0
    recovered: bool = False
    """True if the job lost most replicas of its log and continued on the surviving peers."""
    signal: int = 0
    """The number of the signal that killed the script, or 0."""
    code: str = ""
    """A stable code for `error` that programs can test."""
    alone_in: Branch | None = None
    """Set if the job failed while it was cut off from most replicas of its log. This is the branch,
    the copy of the log with which it went on. Such a *minority failure* is withdrawn if the job
    proves to have gone on elsewhere.
    """
    removed: bytes = b""
    """The submitted files and folders that the job has removed (see `listing.pack_removed`). A
    name that ends with a slash stands for the user's unsent files at and below it.
    """
    receipts: bytes = b""
    """A shell's counts of its transfers, as JSON (see `cli.history`)."""
    bases: bytes = b""
    """The former size of each submitted file to which the job has only appended, unless these don't
    fit (see `listing.pack_bases`).
    """

    @property
    def is_minority_failure(self) -> bool:
        """True if the job has failed without most replicas, so that the failure may be
        withdrawn.
        """
        return self.alone_in is not None
