"""Defines every message that peers send each other about jobs and membership.

A job is a submitted script. The messages use these terms:

- An *epoch* is one numbered term of a job's leadership.
- A *helper* is a peer other than the leader that runs tasks of the job. It gets them in a *grant*,
  a signed list of task ranges. Tasks are numbered within a stage.
- A *replica* is one peer's copy of the job's log, which is replicated with Raft. Its *incarnation*
  is a random number that distinguishes it from earlier replicas on the same peer.
- A *branch* is one version of that log. If most replicas are unreachable, the remaining replicas
  continue the job on a new branch, which is a *descendant* of the old branch. The new branch
  withholds the job's output from users until the branch is *confirmed*. That happens when most of
  the old branch's voting replicas have joined it, or after a timeout, which `grid submit
  --alone-after` sets.

A message described as a request gets a reply; all others are one-way. A field named `job` holds the
job's id.

Messages are encoded as msgpack arrays with a numeric tag. Peers of different releases must
understand each other, so fields may only be added at the end, with a default. Decoding checks the
types and the declared lengths, and the transport limits the size of a whole message. To decide what
a sender may do, a handler must use the peer id that the connection has authenticated. It must never
trust an id in one of the message's fields.
"""

from __future__ import annotations

from typing import Annotated, Literal, TypeAlias

import msgspec

from dht.core.membership import Chain
from dht.core.statements import Claim
from grid import msgpack
from grid.ipc.attempts import Cause
from grid.ipc.ranges import Range, StageRange
from grid.protocol import codec
from grid.protocol.branches import Branch, Endorsement, LeaderProof
from grid.protocol.codec import SizedBlob
from grid.protocol.grant_chain import LEADERS_MAX, Leadership
from grid.protocol.job import WHEELS_MAX, BlobRef, SignedSpec, WheelRef
from grid.protocol.lineage import Lineage
from grid.protocol.occupancy import Amount, Occupancy
from grid.protocol.policy import Policy
from grid.protocol.reports.stacks import Stack
from grid.protocol.reports.trace import LANES_MAX, Count, LaneKey, PackedLane
from grid.protocol.reports.usage import Ledger
from grid.protocol.resources import Gpus, Resources
from grid.protocol.signed import Signed
from grid.protocol.traits import NeedNames
from grid.protocol.transcript import SPANS_MAX, Span


class Message(msgspec.Struct, array_like=True, frozen=True):
    """The base class of all messages between peers."""


Ranges: TypeAlias = tuple[Range, ...]
"""Sorted, half-open ranges (lo, hi) of task numbers or stage numbers."""

Position: TypeAlias = Annotated[int, msgspec.Meta(ge=-1, le=1 << 62)]
"""An index, offset, count or size. Where a field allows it, -1 means "none"."""


# ---- gossip ----


class Announcement(Message, tag=1, frozen=True):
    """A leader's signed report of its job's state. The leader repeats it regularly until the job
    ends.

    Each peer forwards a new announcement once, so that the whole grid learns of the job. Within one
    branch, a higher (epoch, version) replaces a lower one. See
    `grid.protocol.gossip.announcements`.
    """

    spec: SignedSpec
    """The job's description, signed by the peer that submitted it."""
    epoch: int
    leader: bytes
    """The leader's peer id."""
    leader_address: tuple[str, int]
    """The host and port at which the leader can be reached."""
    version: int
    """A counter that orders the announcements of one epoch."""
    state: str
    """The job's state, such as "running" or "finished"."""
    work: bool
    """True if the leader has tasks to give away."""
    signature: bytes = b""
    """The leader's signature over all other fields except `lineage`."""
    branch: Branch = Branch()
    proof: LeaderProof = LeaderProof()
    """The signatures of the replicas that elected the leader. The job's first epoch has none."""
    key: bytes = b""
    """The leader's public key. It is empty in the first epoch, because `spec` has that key."""
    lineage: Lineage = ()
    """The signatures which prove that the leader was chosen to store a replica. A receiver needs
    them if it knows none of the signers in `proof`.
    """
    leaders: Annotated[tuple[Leadership, ...], msgspec.Meta(max_length=LEADERS_MAX)] = ()
    """The leaders that the job's log has recorded. An earlier leader's grants stay valid."""


class LoneFailure(Announcement, tag=3, frozen=True):
    """The announcement of a failure that was reached without the majority of the job's replicas.

    It doesn't end the job on its healthy branches.
    """


class JobsWanted(Message, tag=2, frozen=True):
    """Asks a peer to send the announcements of all running jobs.

    A peer sends this to each newly connected peer. It also sends this when it finds that its own
    information about jobs is outdated.
    """


class PolicyChanged(Message, tag=95, frozen=True):
    """Sends a connected peer the sender's current policy, which says which jobs the sender runs.

    It replaces the policy that was sent in the connection's handshake.
    """

    policy: Policy


class Resting(Message, tag=97, frozen=True):
    """Tells a connected peer that the sender has stopped or resumed running tasks.

    A machine *rests* while it is paused, for example (see `grid.peer.rest`).
    """

    rests: bool
    departs: bool = False
    """True if the sender is about to leave the grid, so that its blobs need copies elsewhere."""


class Describe(Message, tag=66, frozen=True):
    """A request for the receiver's resources and their holders. The reply is `Described`."""


class Described(Message, tag=67, frozen=True):
    """The reply to `Describe`."""

    occupancy: Occupancy


class SharesWanted(Message, tag=167, frozen=True):
    """Asks which of the receiver's shared folders are on file servers that don't answer.

    The reply is `SilentShares`.
    """


class SilentShares(Message, tag=168, frozen=True):
    """The reply to `SharesWanted`, which lists the shares whose file servers don't answer."""

    paths: tuple[str, ...]


# ---- the admission queue ----

RESERVATIONS_MAX = 4_096
"""The most reservations on one machine, which is several for each slot of the largest."""
ReservedJobs: TypeAlias = Annotated[tuple[bytes, ...], msgspec.Meta(max_length=RESERVATIONS_MAX)]


class Reserve(Message, tag=169, frozen=True):
    """Lists all jobs for which the sender wants a reservation on the receiver's machine.

    It also subscribes to that machine's `Offer`.
    """

    jobs: ReservedJobs = ()
    specs: tuple[SignedSpec, ...] = ()
    """The specs of those jobs that the receiver may not know."""


class DiskWanted(Message, tag=178, frozen=True):
    """Asks a peer what its folders hold. The reply is `DiskReport`."""


class DiskReport(Message, tag=179, frozen=True):
    """The reply to `DiskWanted`."""

    bytes_by_kind: Annotated[dict[str, Amount], msgspec.Meta(max_length=64)]


class Insist(Message, tag=177, frozen=True):
    """After `grid start`, lets the sender's reservation for a job take a nearly full GPU."""

    job: bytes


class Offer(Message, tag=170, frozen=True):
    """The sender's resources, their free part, and its reservations, whoever has asked for them."""

    slots: Amount = 0
    memory_bytes: Amount = 0
    gpus: Amount = 0
    tags: tuple[str, ...] = ()
    free_slots: Amount = 0
    free_memory_bytes: Amount = 0
    free_gpus: Gpus = 0.0
    shares: tuple[str, ...] = ()
    """The folders that the machine shares with jobs (see `grid.ipc.shares`)."""
    pending: ReservedJobs = ()
    """The jobs whose reservations wait for their turn."""
    granted: ReservedJobs = ()
    """The jobs for which resources are set aside."""
    used: ReservedJobs = ()
    """The jobs whose reservations have passed to their tasks."""

    @property
    def total(self) -> Resources:
        """The machine's resources, including those in use."""
        return Resources(self.slots, self.memory_bytes, self.gpus, frozenset(self.tags))

    @property
    def room(self) -> Resources:
        """The resources that neither a task nor a reservation holds."""
        return Resources(self.free_slots, self.free_memory_bytes, self.free_gpus)


class Capacity(Message, tag=171, frozen=True):
    """Tells a connected peer what the sender offers in total, to remember while it is away."""

    offer: Offer
    until_s: codec.Time = 0.0
    """The Unix time by which a borrowed machine leaves, or 0."""
    can_watch: bool = False
    """True if the machine can watch placeholders (see `Trait.PLACEHOLDERS`)."""


class StopCommands(Message, tag=172, frozen=True):
    """Asks a helper to stop a job's running commands in order, because the job is being ended.

    The reply is `Nothing`, once the leader has their output and files.
    """

    job: bytes


# ---- stealing ----


class Steal(Message, tag=10, frozen=True):
    """A request for tasks, which a peer with idle capacity sends to a job's leader or to a helper.

    The reply is `Give`, `Needs` or `Nothing`.
    """

    job: bytes
    epoch: int
    """The job's current epoch, as far as the sender knows."""
    slots: int
    """The number of slots that the sender wants to fill. A slot normally runs one task."""
    tags: tuple[str, ...] = ()
    """The labels of the sender's machine, such as "gpu", which tasks may require."""
    known_stages: Ranges = ()
    """The sender already has the declarations of these stages, so the reply can omit them. A
    declaration is the leader's signed description of a stage.
    """
    holds: tuple[bytes, ...] = ()
    """Unused. It remains so that the later fields keep their positions."""
    bare: bool = False
    """True if the sender needs only the task ranges. The leader sets this when it takes tasks back,
    because it already has all arguments.
    """
    memory_bytes: int = 0
    """The memory that the sender's tasks may use together, or 0 for no limit."""
    gpus: Gpus = 0.0
    """The number of GPUs that the sender's machine offers."""
    free_gpus: Gpus = 0.0
    """The most GPUs that a task could get there at once."""
    free_memory_bytes: int | None = None
    """The memory that no task there has taken, or None if it is unlimited or unknown."""
    wait_ms: Amount = 0
    """The time for which a leader without tasks should hold this request, so that it can answer
    with the next tasks at once. That makes it a *standing request*.
    """

    def can_start(self, needs: Resources) -> bool:
        """Return True if a task with these needs could start on the sender's machine at once."""
        has_memory = self.free_memory_bytes is None or needs.memory_bytes <= self.free_memory_bytes
        return has_memory and needs.cpus <= self.slots and needs.gpus <= self.free_gpus

    @property
    def offer(self) -> Resources:
        """The resources of the sender's machine, with the slots that it wants to fill."""
        return Resources(self.slots, self.memory_bytes, self.gpus, frozenset(self.tags))


class Give(Message, tag=11, frozen=True):
    """The reply to `Steal` that hands over tasks, with the data that is needed to run them."""

    grant: Signed
    """The signed `Grant`, which lists the tasks and the hashes of their arguments."""
    declarations: tuple[Signed, ...]
    """The leader's signed `Declaration` of each stage in the grant. Stages are omitted if the
    receiver already knows them.
    """
    functions: tuple[tuple[bytes, bytes], ...]
    """The hash and pickle of each small function. The receiver downloads larger ones."""
    inline: tuple[bytes, ...]
    """The pickled arguments for each of the grant's `segments` (batches of consecutive tasks). An
    entry is b"" if the receiver must download those arguments.
    """
    holders: tuple[tuple[bytes, tuple[bytes, ...]], ...] = ()
    """Pairs of a blob's hash and the peers from which it can be downloaded."""
    chain: tuple[Signed, ...] = ()
    """If the sender is a helper, the grants through which it received these tasks."""
    key: bytes = b""
    """The key that decrypts the job's environment variables. See `env_encryption.py`."""


class Needs(Message, tag=64, frozen=True):
    """Lists a job's traits and its release (see `grid.protocol.job_needs`).

    The leader sends this to its helpers when the job gains a trait. Each reply to `Steal` that
    grants tasks is wrapped in this message too, as the field `give`. Helpers pass tasks on, so they
    must know the job's release with their first task, and a separate message could come too late.
    """

    job: bytes
    needs: NeedNames
    give: Give | None = None


class GrantChain(Message, tag=90, frozen=True):
    """Proves to the leader that the sender is entitled to tasks that it got from another peer.

    `chain` holds the grants by which the tasks were passed from a leader to the sending helper. The
    helper sends this message before any other message about those tasks.
    """

    job: bytes
    chain: tuple[Signed, ...]


class Nothing(Message, tag=12, frozen=True):
    """The reply to `Steal` when the peer that was asked has no tasks to give."""

    hints: tuple[bytes, ...] = ()
    """The ids of other peers that may have tasks of the job."""
    parked: bool = False
    """True if the sender promises to send a wake-up (`Poke`) when it has tasks again."""
    state: str = ""
    """The job's state as the sender knows it: "running", or "final" if the job has ended. It is ""
    if the sender doesn't report a state.
    """
    fence: int = 0
    """The epoch that the sender knows. If it exceeds the receiver's, the job has a new leader."""
    pause_ms: int = 0
    """The time that a leader wants the receiver to wait between requests, if many are idle."""
    away_ms: int = 0
    """The time for which the receiver should steal only from its neighbours, and not from the
    leader. A leader with many helpers sets this to get fewer requests.
    """
    was_held: bool = False
    """True if the sender has held a standing request, so that the next one needs no pause."""


class GrantTaken(Message, tag=13, frozen=True):
    """Acknowledges the grant with this `number` to the peer that gave it.

    From then on the sender is responsible for the tasks, and the giver stops listing them in its
    heartbeats.
    """

    job: bytes
    number: int
    declined: bool = False
    """True if the sender refuses the grant because it isn't ready for the job. The giver then
    queues the tasks again.
    """


class Poke(Message, tag=14, frozen=True):
    """Wakes a peer whose `Steal` was answered with `Nothing`: the sender has tasks again."""

    job: bytes


class Claims(Message, tag=15, frozen=True):
    """A helper's heartbeat to the leader, which lists the tasks that the helper holds.

    If no helper lists a granted task, the leader queues that task again.
    """

    job: bytes
    epoch: int
    held: tuple[tuple[int, Ranges], ...]
    """The task ranges that the helper holds, by stage. They include finished tasks whose results
    the leader has not acknowledged.
    """
    slots: int
    """The number of this job's tasks that the helper runs at once. See `TaskRunner.width`."""
    busy: int
    """The number of the helper's slots that any job is using."""
    have: tuple[bytes, ...] = ()
    """The blobs that the helper has downloaded since its last heartbeat, and can now serve."""
    blocked: str = ""
    """The reason why the helper cannot run the job's tasks, if any. `grid explain` shows it."""
    installing: bool = False
    """True while the helper is still installing the job's packages."""
    returned: tuple[StageRange, ...] = ()
    """The ranges (stage, lo, hi) that the helper has just given up. The leader queues them at once.
    """
    running: tuple[tuple[int, int, Amount], ...] = ()
    """The tasks that have begun, each as (stage, task, attempt)."""
    lacks_room: bool = False
    """True if the helper is `blocked` because its disk has no room for output files."""


class Beat(Message, tag=59, frozen=True):
    """Sets the interval at which a helper sends `Claims` for the rest of this epoch.

    The leader lengthens the interval when it has many helpers.
    """

    job: bytes
    interval_ms: int


# ---- completions ----


class Completed(Message, tag=20, frozen=True):
    """Reports a batch of results from a helper to the leader. `signed` holds a `Completion`."""

    signed: Signed
    exposure: int = 1
    """Bit flags for what the helper's tasks could reach outside the job, such as the network.
    `--reuse` needs them (see `grid.ipc.exposure_flags`). The default 1 is the flag
    `UNREPORTED`.
    """


class Accepted(Message, tag=21, frozen=True):
    """The leader's acknowledgement of a helper's `Completed` messages.

    It covers all batches up to and including `number`, and the helper may then discard them. A
    session is a series of batches that the helper numbers from 1. The helper starts a new session
    when it restarts, when it returns to a job that it had left, or when the leader changes.
    `session` is copied from the batches, and says which session `number` refers to.
    """

    job: bytes
    number: int
    session: int = 0


class Drop(Message, tag=22, frozen=True):
    """The leader's order to a helper to abandon tasks that were finished elsewhere or cancelled.

    `ranges` lists the tasks by stage.
    """

    job: bytes
    epoch: int
    ranges: tuple[tuple[int, Ranges], ...]


class Printed(Message, tag=23, frozen=True):
    """Sends the leader the text that tasks on a helper have written to stdout or stderr."""

    job: bytes
    lines: tuple[tuple[int, int, int, bytes], ...]
    """Tuples of (stage, task number, file descriptor, text)."""
    dropped_bytes: int = 0
    """The amount of text that the helper discarded because the tasks printed too fast."""


class Have(Message, tag=24, frozen=True):
    """Informs the leader that the sender stores some of a job's blobs.

    A peer sends this in reply to `Keep`, and when its tasks have stored blobs with `grid.put`. In
    the second case, this message precedes any other message that could mention those blobs.
    """

    job: bytes
    blobs: tuple[bytes, ...]
    refused: tuple[bytes, ...] = ()
    """The blobs that the sender was asked to keep but does not store."""
    sizes: tuple[int, ...] = ()
    """The size in bytes of each blob. It is empty in a reply to `Keep`."""
    tasks: tuple[tuple[int, int], ...] = ()
    """The (stage, task number) that stored each blob. It is empty in a reply to `Keep`."""
    files: tuple[bytes, ...] = ()
    """Those of `blobs` that are files which the tasks have written into the job's folder."""


class Evidence(Message, tag=91, frozen=True):
    """Proves that a peer has signed a wrong result. Each peer forwards new evidence once.

    `verdict` is signed by the leader that found the error, and `chain` holds that leader's
    certificates. See `grid.protocol.evidence`.
    """

    verdict: Signed
    chain: Chain


# ---- grid calls that tasks make themselves ----


class Relay(Message, tag=30, frozen=True):
    """Forwards a message of `grid.ipc.wire` between the leader and a worker process on a helper.

    A task may itself call `grid.map`, and only the leader schedules tasks. The helper therefore
    relays the worker's messages to the leader, and the leader's answers back.
    """

    job: bytes
    token: int
    """The number by which the helper identifies the worker."""
    header: bytes
    """The encoded message that is forwarded."""
    body: bytes = b""
    """The forwarded message's body, unless it is sent as a blob."""
    blob: bytes = b""
    """If the body is in a file, the hash under which the sender offers it for download."""
    size: int = 0
    """The size of `blob` in bytes."""
    epoch: int = 0
    """From a helper, the epoch of the leader for which the message is meant."""
    segment: bytes = b""
    """From a helper, the name of the segment with the arguments of the task that makes a call."""
    has_actors: bool = False
    """From the leader, true if the job has actors, on whose answers the message may depend."""


class RelayClosed(Message, tag=31, frozen=True):
    """Ends the forwarding (see `Relay`) for the worker process that `token` identifies.

    If a helper sends this, the worker has exited, so the leader cancels the worker's unfinished
    calls. If the leader sends this, the leader has dropped the worker's calls, so the helper must
    end the worker. The leader drops calls after a lost connection, or when the worker broke the
    protocol. `why` gives the reason.
    """

    job: bytes
    token: int
    why: str = ""


# ---- checkpoints of tasks ----

TASK_REFS_MAX = 1_024
"""A task's checkpoint waits for the copies of at most this many stored objects."""
_Hash: TypeAlias = Annotated[bytes, msgspec.Meta(max_length=32)]


class TaskResume(Message, tag=150, frozen=True):
    """Asks the leader for the newest checkpoint of a task. The answer is `TaskSaved`."""

    job: bytes
    id: int
    """The request's number, which the answer repeats."""
    stage: Position
    index: Position
    """The task's number within `stage`."""
    runs: Annotated[bytes, msgspec.Meta(max_length=128)] = b""
    """The function's identifier and the name of the segment with which a helper runs the task."""


class TaskCheckpoint(Message, tag=151, frozen=True):
    """Offers the leader a checkpoint of a task. It is taken if `TaskSaved` names the same blob."""

    job: bytes
    id: int
    stage: Position
    index: Position
    call: _Hash
    """The digest `TaskSaved.call`, copied from the answer to `TaskResume`."""
    count: Position
    """The number of checkpoints that the task has saved, including those of earlier attempts."""
    blob: _Hash
    size: Position
    refs: Annotated[tuple[_Hash, ...], msgspec.Meta(max_length=TASK_REFS_MAX)] = ()
    """The blobs that the task's state refers to."""


class TaskSaved(Message, tag=152, frozen=True):
    """The leader's answer to the request `id`, with the task's newest checkpoint if it has one."""

    job: bytes
    id: int
    call: _Hash = b""
    """A digest of the task's function and arguments."""
    count: Position = 0
    blob: _Hash = b""
    size: Position = 0
    holders: tuple[bytes, ...] = ()
    warning: str = ""
    """The reason why the task's checkpoints can't be kept."""


# ---- combined messages (see `grid.peer.jobs.hubs`) ----

LETTER_BYTES_MAX = 8 << 10
LETTERS_MAX = 128
"""A full bundle of the largest letters just fits into one frame."""
Awaited: TypeAlias = Needs | Relay | RelayClosed | TaskResume | TaskCheckpoint | TaskSaved
"""A task or the script waits for these messages, so they never go through a hub."""
Ordered: TypeAlias = (
    Accepted | Beat | Claims | Completed | Drop | GrantChain | GrantTaken | Have | Printed | Awaited
)
"""The one-way messages between a job's leader and its helpers, whose order matters."""


class UseHub(Message, tag=100, frozen=True):
    """A leader's offer to a helper to exchange their messages through the peer `hub`.

    A hub combines the messages of several helpers, so that the leader receives fewer. Messages
    are wrapped in a `Numbered`, which is encrypted as a `Letter`. Letters travel in a `Bundle`.
    """

    session: int
    key: codec.Bytes32
    """The key that encrypts their letters. It and `session` last as long as the connection."""
    hub: codec.Bytes20


class Numbered(Message, tag=101, frozen=True):
    """Consecutive messages between the two ends of a `UseHub`, sent directly or in a `Letter`."""

    session: int
    before: Position
    """The number of messages that the sender has sent before these."""
    received: Position
    """The number of the receiver's messages that the sender has handled."""
    hub: Annotated[bytes, msgspec.Meta(max_length=20)]
    """The hub that the sender is using, or b""."""
    messages: tuple[Ordered, ...]


class Letter(msgspec.Struct, array_like=True, frozen=True):
    """An encrypted `Numbered`. That it opens with the key of `sender` proves who has written it."""

    sender: codec.Bytes20
    to: codec.Bytes20
    sealed: Annotated[bytes, msgspec.Meta(max_length=LETTER_BYTES_MAX)]
    """The nonce, followed by the ciphertext."""


class Bundle(Message, tag=102, frozen=True):
    """Carries letters to a hub, or from a hub to their addressee."""

    letters: Annotated[tuple[Letter, ...], msgspec.Meta(max_length=LETTERS_MAX)]


# ---- questions about jobs ----


class Ask(Message, tag=40, frozen=True):
    """A request on behalf of a user's command, sent to a peer that leads or stores a job.

    `method` names the question, such as "show" or "poll", and `params` is a `Question` as JSON. The
    reply is `Answer`.
    """

    method: str
    params: bytes


class Question(msgspec.Struct, frozen=True):
    """The parameters of an `Ask`. Each method uses only some of them."""

    job: str = ""
    """The job's id in hex."""
    stdout: Position = -1
    """The offset from which to return the script's stdout, or -1 to skip that stream."""
    stderr: Position = -1
    """The offset from which to return the script's stderr, or -1 to skip that stream."""
    print: Position = -1
    """The position from which to return the lines that tasks printed, or -1 to skip them."""
    seen: Position = -1
    """The version of the job's progress that the asker last received, or -1."""
    stage: Position = -1
    """The stage of the task whose printed lines are wanted. `index` is that task's number."""
    index: Position = -1
    wait_s: float = 0.0
    """The longest time that the receiver may wait for something new before it answers."""
    replica: bool = False
    """True if a replica may answer although it is not the leader."""
    held: bool = False
    """True to include output that is withheld from users because its branch is not confirmed yet. A
    replica sets this to fill gaps in its own copy of the output.
    """
    force: bool = False
    """True if an admin asks to cancel another user's job (`grid cancel --force`)."""
    history: str = ""
    """The name, in hex, of the branch from which the previous answer came."""
    shown: Annotated[list[Span], msgspec.Meta(max_length=SPANS_MAX)] = []
    """Hashes of the output that the asker has shown to its user. If the receiver's output differs,
    it answers with an error. See `transcript.py`.
    """
    for_progress: bool = False
    """True if "explain" is asked for a progress line, which keeps repeating the question."""
    notice: str = ""
    """The encoded `Notice`, in hex, that comes with "forget"."""
    without_files: bool = False
    """True if "outcome" is to leave out the list of files, which may not fit into one answer."""


class Answer(Message, tag=41, frozen=True):
    """The reply to `Ask`. `result` is JSON, and `body` holds raw bytes, such as a job's output."""

    result: bytes
    body: bytes = b""


class FindBlob(Message, tag=46, frozen=True):
    """A helper asks the leader which peers store a blob. The reply is `Holders`."""

    job: bytes
    blob: bytes
    task: tuple[int, int] | None = None
    """The (stage, task number) that needs the blob. It is set only if the helper has already tried
    the peers that the leader named, and none of them had the blob.
    """


class Holders(Message, tag=47, frozen=True):
    """The reply to `FindBlob`."""

    peers: tuple[bytes, ...]
    """The ids of the peers that may store the blob, best first."""
    again: bool = False
    """True if the task that lacks the blob should run again later instead of failing."""


class Renew(Message, tag=44, frozen=True):
    """A member's request for a new certificate, in order to get a shorter certificate chain.

    A chain is the series of certificates that proves a peer's membership. The new chain extends the
    receiver's chain, so the request goes to a peer whose chain is short.

    `chain` is the sender's current chain, and `claim` is the sender's signed application for a
    certificate. The reply is `Renewed`.
    """

    chain: Chain
    claim: Claim


class Renewed(Message, tag=45, frozen=True):
    """The reply to `Renew`, with the new certificate chain in encoded form."""

    chain: bytes


class RosterDigest(Message, tag=86, frozen=True):
    """Sends a connected peer the hash of the sender's roster, so that the two can detect
    differences.

    The roster is the set of signed statements that admit and revoke members (`dht.core.roster`).
    """

    digest: Annotated[bytes, msgspec.Meta(max_length=32)]


class RosterWanted(Message, tag=87, frozen=True):
    """A request for the statements that are missing from the sender's roster.

    A peer sends this when the two rosters' hashes differ. `held` identifies the statements that the
    sender already has.
    """

    held: tuple[bytes, ...]


class RosterPage(Message, tag=88, frozen=True):
    """The reply to `RosterWanted`, with as many of the missing statements as fit into one reply."""

    statements: bytes


# ---- replicas ----


class Enlist(Message, tag=50, frozen=True):
    """A leader's request that the receiver create an empty replica of a job's log.

    If the receiver already has a replica of the same branch, the new replica replaces it. The reply
    is `Enlisted`.
    """

    spec: SignedSpec
    branch: Branch
    blobs: tuple[SizedBlob, ...] = ()
    """The hash and size of each blob that a peer needs in order to lead the job. The receiver
    downloads these blobs in the background, so that it can take over if necessary.
    """
    key: bytes = b""
    """The key that decrypts the job's environment variables. See `env_encryption.py`."""
    lineage: Lineage = ()
    """The signatures which prove that both the sender and the receiver were chosen as replicas."""


class Enlisted(Message, tag=51, frozen=True):
    """The reply to `Enlist`, with the new replica's incarnation, sent once it is on disk."""

    incarnation: int


class Mail(Message, tag=52, frozen=True):
    """Carries a Raft message between two replicas of one branch.

    `sender` and `to` are the incarnations of the two replicas. `data` is an encoded message of
    `grid.replication.raft.messages`.
    """

    job: bytes
    branch: bytes
    sender: int
    to: int
    data: bytes


class Dismissed(Message, tag=53, frozen=True):
    """The leader's notice that a replica was removed from the Raft group and can be deleted."""

    job: bytes
    branch: bytes
    incarnation: int


class Survey(Message, tag=54, frozen=True):
    """A request for the state of the receiver's replica of a branch. The reply is `Surveyed`.

    A replica sends this when it has not heard from a leader for a while. Any peer may also send it
    to check another peer's claim to lead the job.
    """

    job: bytes
    branch: bytes
    term: int = 0
    """The Raft term of the last log entry that the sender knows to be committed."""
    index: int = 0
    """The index of the last log entry that the sender knows to be committed."""
    incarnation: int = 0
    """The incarnation that the sender expects the receiver's replica to have."""


class Surveyed(Message, tag=55, frozen=True):
    """The reply to `Survey`, which describes the sender's replica of the branch."""

    incarnation: int
    """The incarnation from the request if it is correct, 1 if it is wrong, and 0 if the sender has
    no usable replica. Knowing an incarnation is enough to write to that replica, so the reply never
    reveals one that the requester doesn't already know.
    """
    term: int = 0
    """The replica's current Raft term."""
    last_term: int = 0
    """The term of the last entry in the replica's log."""
    last_index: int = 0
    """The index of the last entry in the replica's log."""
    led: bool = False
    """True if the sender is in contact with a leader of this branch. A leader of a descendant
    branch counts too, if that branch includes the log entry named in the request.
    """
    final: bool = False
    """True if the sender knows that the job has ended."""
    overtaken: bool = False
    """True if the sender has moved to a descendant of this branch, and that descendant is
    confirmed. Users may have seen the descendant's output, so the old branch must not resume.
    """
    leader: bytes = b""
    """The id of the leader that the replica follows, or b""."""
    steady: bool = False
    """True if the job is running normally on this branch. It is False after a recent period without
    a leader, if that period was long enough to start a new branch.
    """
    stuck: bool = False
    """True if the sender has a replica, but its disk refuses writes. `last_term` and `last_index`
    then name the last entry whose output the sender may have shown.
    """


class Endorse(Message, tag=56, frozen=True):
    """Asks a replica to confirm with its signature that the sender is the leader of `epoch`.

    A new leader sends this, and puts the signatures into its announcements. The reply is
    `Endorsed`.
    """

    job: bytes
    branch: bytes
    epoch: int


class Endorsed(Message, tag=57, frozen=True):
    """The reply to `Endorse`, with the replica's signature."""

    endorsement: Endorsement


class Prepare(Message, tag=62, frozen=True):
    """Asks the receiver to test whether it can start a job. The job's leader or submitter sends
    this.

    The test runs in the background. The receiver replies at once with its progress (`Prepared`),
    and the sender repeats the request until the test is over.
    """

    job: bytes
    key: bytes = b""
    """The key that decrypts the job's environment variables. See `env_encryption.py`."""


class Prepared(Message, tag=63, frozen=True):
    """The reply to `Prepare`. If `state` is "unable", `reason` explains the failure to the user."""

    state: Literal["preparing", "ready", "unable"]
    reason: str = ""
    cause: Cause | None = None


class Fetching(Message, tag=60, frozen=True):
    """A request for more sources of a blob that the sender is downloading. The reply is `Chunks`.

    Peers that download the same blob exchange its chunks among themselves, as in BitTorrent.
    """

    blob: bytes


class Chunks(Message, tag=61, frozen=True):
    """The reply to `Fetching`, which lists the chunks of the blob that the sender can offer."""

    size: int = 0
    """The blob's size in bytes, or 0 if the sender has no part of it."""
    here: bytes = b""
    """A bitmap of the chunks that the sender has. The lowest bit stands for the first chunk."""
    coming: bytes = b""
    """A bitmap of the chunks that the sender is downloading."""
    peers: tuple[bytes, ...] = ()
    """The ids of other peers that are downloading the blob."""


class Keep(Message, tag=58, frozen=True):
    """The leader's order to a peer to store copies of blobs. The peer reports back with `Have`.

    `blobs` holds pairs of hash and size. The peer downloads them from the leader or from `holders`.
    """

    job: bytes
    blobs: tuple[SizedBlob, ...]
    holders: tuple[bytes, ...] = ()
    files: tuple[bytes, ...] = ()
    """Those of `blobs` that hold input or output files. Only the disk limits such copies."""


class Release(Message, tag=70, frozen=True):
    """The leader's notice, after a checkpoint, that peers may delete a job's older data.

    A checkpoint is a saved state from which the script can resume. All stages below `next_stage`
    are over. `needed` encodes the set of blobs that the job still needs (see
    `grid.storage.needed`).
    """

    job: bytes
    next_stage: int
    needed: bytes


class Files(Message, tag=80, frozen=True):
    """Carries an encoded request or reply about `grid://` (see `grid.filesystem.messages`)."""

    data: bytes


class Discard(Message, tag=75, frozen=True):
    """The leader's notice to peers that the script has released these blobs with `grid.discard`."""

    job: bytes
    blobs: tuple[bytes, ...]


# ---- usage reports ----


class UsageWanted(Message, tag=110, frozen=True):
    """A request for each owner's hours since the Unix time `since_s`. The reply is `Usage`."""

    since_s: codec.Time


class KeepUsage(Message, tag=111, frozen=True):
    """A request to keep a copy of the sender's own ledger. The reply is an empty `Usage`."""

    ledger: Ledger


class Usage(Message, tag=112, frozen=True):
    """The sender's own ledger and the copies that it keeps, each with one entry for each owner."""

    ledgers: tuple[Ledger, ...] = ()


# ---- wheels for machines without an index ----

TAGS_MAX = 16_384
"""The most tags in a request for wheels. Python has about 1,000 on Linux, and 4,000 on macOS."""
_Short: TypeAlias = Annotated[str, msgspec.Meta(max_length=255)]


class WheelsWanted(Message, tag=120, frozen=True):
    """A request for wheels of a job's packages. The reply is `Wheels`. See `grid.peer.wheels`."""

    job: bytes
    packages: Annotated[tuple[_Short, ...], msgspec.Meta(max_length=WHEELS_MAX)]
    """Packages of the job's lock, such as "numpy==2.2.1". "msgspec" stands for peergrid's own."""
    tags: Annotated[tuple[_Short, ...], msgspec.Meta(max_length=TAGS_MAX)]
    """The tags of the wheels that the sender can load, such as "py3-none-any", the best first."""


class Wheels(Message, tag=121, frozen=True):
    """The reply to `WheelsWanted`. A package that is in neither list is still being downloaded."""

    offers: Annotated[tuple[tuple[_Short, WheelRef], ...], msgspec.Meta(max_length=WHEELS_MAX)] = ()
    """Pairs of a package and a wheel that the sender stores."""
    lacking: Annotated[tuple[tuple[_Short, _Short], ...], msgspec.Meta(max_length=WHEELS_MAX)] = ()
    """Pairs of a package and a code for the reason why the sender can't supply it, such as
    "unreachable". An error's text is never sent, because it might contain an index's password.
    """


# ---- what jobs and machines are doing ----


class TraceWanted(Message, tag=130, frozen=True):
    """A request for lanes of a job's trace. The reply is `TracePart`.

    A trace is the timeline of a job, and a *lane* is one machine's part of it.
    """

    job: codec.Bytes32
    known: Annotated[list[tuple[LaneKey, int]], msgspec.Meta(max_length=LANES_MAX)]
    """The lanes that the sender has, each with its version."""
    of_all: bool
    """True to ask for the lanes of all machines, and False for the receiver's own lane."""
    fresh: bool
    """True if the receiver should first collect the latest lanes, if it leads the job."""


class TracePart(Message, tag=131, frozen=True):
    """Some or all of the lanes that the sender of `TraceWanted` lacks."""

    now_s: codec.Time
    """The time on the sender's clock."""
    lanes: list[PackedLane]
    has_more: bool
    """True if further lanes did not fit into this message."""
    is_final: bool
    """True if the lanes were collected after the job's end."""


class StacksWanted(Message, tag=135, frozen=True):
    """A request for the stacks of a job's processes on a machine. The reply is `MachineStacks`."""

    job: codec.Bytes32


class MachineStacks(Message, tag=136, frozen=True):
    """The stacks of a job's running tasks on the sender's machine, and of its script if there."""

    stacks: list[Stack]
    omitted: Count
    """The number of stacks that did not fit into the message."""
    helpers: Annotated[list[codec.Bytes20], msgspec.Meta(max_length=LANES_MAX)]
    """The other machines that hold tasks of the job, if the sender leads it."""
    is_attached: bool
    """True if the script is a user's own process on that machine, which `grid.connect` serves."""


# ---- ended jobs (see `grid.peer.kept`) ----

PARTS_ASKED_MAX = 10_000
"""The most parts or jobs in one question. A part takes 70 bytes, and a message may have 1 MiB."""
PARTS_ADOPTED_MAX = 64
"""The most parts that a peer is asked to keep at once."""
NOTICES_MAX = 64
"""The most notices in one answer."""
_Hashes: TypeAlias = Annotated[tuple[bytes, ...], msgspec.Meta(max_length=PARTS_ASKED_MAX)]


class PartsWanted(Message, tag=160, frozen=True):
    """Asks which of these pairs of a job and a part the receiver has. The reply is `Parts`.

    A *part* of an ended job is either a blob with output files, named by its hash, or the job's
    *record* (mainly its outcome and printed output), named by the job's id.
    """

    parts: Annotated[tuple[tuple[bytes, bytes], ...], msgspec.Meta(max_length=PARTS_ASKED_MAX)]


class Parts(Message, tag=161, frozen=True):
    """The state of each wanted part on the sender's machine, as one byte."""

    states: bytes
    """Each byte is `ABSENT`, `CACHED` (readable, but may be evicted) or `KEPT`."""
    is_leaving: bool
    fetched: Annotated[tuple[bytes, ...], msgspec.Meta(max_length=PARTS_ASKED_MAX)] = ()
    """Those of the jobs whose owners are known to have downloaded their results."""


class Adopt(Message, tag=162, frozen=True):
    """A request to keep parts of an ended job. The reply is `Have`, or `Nothing` for a refusal."""

    job: bytes
    spec: SignedSpec
    lineage: Lineage
    """The proof that the receiver may answer for the job, if the sender has the job's record."""
    age_s: codec.Time
    """The seconds of the job's retention period that have passed."""
    is_fetched: bool
    """True if a user has already downloaded the job's result."""
    parts: Annotated[tuple[SizedBlob, ...], msgspec.Meta(max_length=PARTS_ADOPTED_MAX)]
    """The name and the size of each part."""
    sources: Annotated[tuple[bytes, ...], msgspec.Meta(max_length=PARTS_ADOPTED_MAX)]
    """The peers besides the sender that have some of the parts."""


class Notice(msgspec.Struct, array_like=True, frozen=True):
    """The signed evidence of a job's end or removal."""

    job: bytes
    order: Signed | None = None
    """The order to forget the job, signed by the machine whose certificates are in `chain`."""
    chain: Chain = ()
    end: Announcement | LoneFailure | None = None
    """The announcement of the job's end, with an empty spec, if the job was not forgotten."""
    inputs: _Hashes = ()
    """Blobs with the job's inputs, for a receiver that lacks their manifest."""


class NoticesWanted(Message, tag=163, frozen=True):
    """Asks which of the sender's jobs have ended or were removed. The reply is `Notices`."""

    running: _Hashes
    """The ids of the jobs that the sender has not archived yet."""
    kept: _Hashes
    """The ids of the ended jobs that the sender stores."""


class Notices(Message, tag=164, frozen=True):
    """The reply to `NoticesWanted`. If it is full, there may be more."""

    notices: Annotated[tuple[Notice, ...], msgspec.Meta(max_length=NOTICES_MAX)]


# ---- jobs that wait for earlier jobs ----


class InheritedWanted(Message, tag=165, frozen=True):
    """A helper asks the leader for the files of a dependent job. The reply is `Inherited`."""

    job: bytes


class Inherited(Message, tag=166, frozen=True):
    """The reply to `InheritedWanted`. See `grid.peer.steps`."""

    inputs: BlobRef
    """The manifest that replaces `JobSpec.inputs`. Its files replace those in the job's tarball."""
    layout: BlobRef
    """Two JSON lists in a list: the names in the tarball to remove, and the folders to create."""


# ---- entering a running job (see `grid.peer.shells`) ----


class Locate(Message, tag=173, frozen=True):
    """Asks a job's leader where its script, or one of its tasks, runs. The reply is `Located`."""

    job: bytes
    task: tuple[int, int] | None


class Located(Message, tag=174, frozen=True):
    """The reply to `Locate`. It names a task if the job's program is a command."""

    host: bytes
    task: tuple[int, int] | None


class Enter(Message, tag=175, frozen=True):
    """Opens a stream to a port in a job's sandbox, or with port 0 to its shell server."""

    job: bytes
    task: tuple[int, int] | None
    port: Annotated[int, msgspec.Meta(ge=0, le=0xFFFF)]
    installs: bool = False
    """True if the stream leads to the host's installer of packages instead."""


AnyMessage: TypeAlias = (
    Announcement
    | LoneFailure
    | JobsWanted
    | PolicyChanged
    | Describe
    | Described
    | SharesWanted
    | SilentShares
    | Resting
    | Steal
    | Give
    | Needs
    | Nothing
    | GrantChain
    | Evidence
    | GrantTaken
    | Poke
    | Claims
    | Beat
    | Completed
    | Accepted
    | Drop
    | Printed
    | Have
    | Relay
    | RelayClosed
    | TaskResume
    | TaskCheckpoint
    | TaskSaved
    | UseHub
    | Numbered
    | Bundle
    | Ask
    | Answer
    | Renew
    | Renewed
    | RosterDigest
    | RosterWanted
    | RosterPage
    | FindBlob
    | Holders
    | Discard
    | Enlist
    | Enlisted
    | Mail
    | Dismissed
    | Survey
    | Surveyed
    | Endorse
    | Endorsed
    | Prepare
    | Prepared
    | Keep
    | Release
    | Files
    | Fetching
    | Chunks
    | UsageWanted
    | KeepUsage
    | Usage
    | WheelsWanted
    | Wheels
    | TraceWanted
    | TracePart
    | StacksWanted
    | MachineStacks
    | PartsWanted
    | Parts
    | Adopt
    | NoticesWanted
    | Notices
    | InheritedWanted
    | Inherited
    | Reserve
    | Offer
    | Capacity
    | StopCommands
    | Locate
    | Located
    | Enter
    | Insist
    | DiskWanted
    | DiskReport
)

_decoder: msgpack.Decoder[AnyMessage] = msgpack.Decoder(AnyMessage)


def encode(message: Message) -> bytes:
    """Return the canonical encoding of a message."""
    return codec.encode(message)


def decode(data: bytes) -> AnyMessage:
    """Return the message that `data` encodes. Raises `codec.CodecError` if it is invalid."""
    try:
        return _decoder.decode(data)
    except ValueError as error:
        raise codec.CodecError(f"the data is not a valid message: {error}") from None
