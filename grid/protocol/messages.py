"""Messages between peers about jobs: one tagged union, one codec.

Rules: field order is the wire format; fields are only added at the end, with a default; everything
is checked on decode, lengths included (a frame is bounded by the transport). Who may send what is
checked by the receiver's handler, with the session's peer id, never with a field.
"""

from __future__ import annotations

from typing import Annotated, Literal, TypeAlias

import msgspec

from dht.core.membership import Chain
from dht.core.statements import Claim
from grid import msgpack
from grid.protocol import codec, features
from grid.protocol.branches import Branch, Endorsement, LeaderProof
from grid.protocol.grant_chain import LEADERS_MAX, Leadership
from grid.protocol.job import SignedSpec
from grid.protocol.lineage import Lineage
from grid.protocol.policy import Policy
from grid.protocol.signed import Signed
from grid.protocol.transcript import SPANS_MAX, Span


class Message(msgspec.Struct, array_like=True, frozen=True):
    """Base."""


Ranges: TypeAlias = tuple[tuple[int, int], ...]
"""Half-open ranges of one stage, sorted."""

Position: TypeAlias = Annotated[int, msgspec.Meta(ge=-1, le=1 << 62)]

# ---- gossip ----


class Announcement(Message, tag=1, frozen=True):
    """A job exists and who leads it; or that it ended. A higher (epoch, version) replaces a lower.
    Passed on once.

    Epochs compare only within a branch; `proof` shows that its replicas know this leader (empty in
    epoch 1 of the root). `key` is the leader's (b"": the submitter's). `lineage`: the leader's, for
    who knows none of the leader proof's voters. `leaders`: who has led by the job's log; their
    grants count.
    """

    spec: SignedSpec
    epoch: int
    leader: bytes
    leader_address: tuple[str, int]
    version: int
    state: str
    work: bool  # the leader has ranges to give
    signature: bytes = b""  # by the leader; see grid/protocol/gossip/announcements.py
    branch: Branch = Branch()
    proof: LeaderProof = LeaderProof()
    key: bytes = b""
    lineage: Lineage = ()
    leaders: Annotated[tuple[Leadership, ...], msgspec.Meta(max_length=LEADERS_MAX)] = ()


class JobsWanted(Message, tag=2, frozen=True):
    """A new neighbour asks for the announcements of all live jobs."""


class PolicyChanged(Message, tag=95, frozen=True):
    """The sender's policy may no longer be the one in its hello."""

    policy: Policy


# ---- stealing ----


class Steal(Message, tag=10, frozen=True):
    """Request: a peer with free slots asks for ranges. `stages`: declarations it has already."""

    job: bytes
    epoch: int
    slots: int
    tags: tuple[str, ...] = ()
    known_stages: Ranges = ()
    holds: tuple[bytes, ...] = ()
    bare: bool = False  # the asker has every segment: ranges only
    memory_bytes: int = 0  # what its tasks may use together; 0: no bound


class Give(Message, tag=11, frozen=True):
    """Reply: a signed grant and what the thief lacks. `inline[i]`: segment i, or b"": fetch it."""

    grant: Signed
    declarations: tuple[Signed, ...]
    functions: tuple[tuple[bytes, bytes], ...]  # (hash, bytes) of short functions
    inline: tuple[bytes, ...]
    holders: tuple[tuple[bytes, tuple[bytes, ...]], ...] = ()
    chain: tuple[Signed, ...] = ()  # from a helper: the grants by which it holds these tasks
    key: bytes = b""  # the job's: see grid/protocol/sealing.py


class Needs(Message, tag=64, frozen=True):
    """The features that a job needs. Only peers with the feature `NEEDS` understand this message.

    The leader sends it to its helpers when a need arises. Later, each grant of the job is wrapped
    in one (`give`), so that no peer can hold a task, and pass it on, without knowing what it needs.
    """

    job: bytes
    needs: features.Names
    give: Give | None = None


class GrantChain(Message, tag=90, frozen=True):
    """To the leader, before any word on their tasks: grants that lead from a leader to the
    sender.
    """

    job: bytes
    chain: tuple[Signed, ...]


class Nothing(Message, tag=12, frozen=True):
    """Reply: no work here. Hints name other holders. parked: the victim will poke."""

    hints: tuple[bytes, ...] = ()
    parked: bool = False
    state: str = ""
    fence: int = 0  # the epoch the victim knows, when higher
    pause_ms: int = 0  # from a leader: ask no more often than this for now


class GrantTaken(Message, tag=13, frozen=True):
    """The thief holds what grant `number` names: the giver may stop claiming it."""

    job: bytes
    number: int
    declined: bool = False
    """Instead: it isn't ready for the job, and the giver should queue the tasks again."""


class Poke(Message, tag=14, frozen=True):
    """There is work again: ask."""

    job: bytes


class Claims(Message, tag=15, frozen=True):
    """Heartbeat to the leader: every range this peer holds, finished ones included."""

    job: bytes
    epoch: int
    held: tuple[tuple[int, Ranges], ...]
    slots: int
    busy: int
    have: tuple[bytes, ...] = ()
    blocked: str = ""  # why this peer can't run the job's tasks, for `explain`
    installing: bool = False  # it can't run them yet: the job's packages are being installed


class Beat(Message, tag=59, frozen=True):
    """From the leader: send Claims this often from now on, in this epoch."""

    job: bytes
    interval_ms: int


# ---- completions ----


class Completed(Message, tag=20, frozen=True):
    """A signed Completion."""

    signed: Signed


class Accepted(Message, tag=21, frozen=True):
    """The leader has taken completions of `session` up to `number`: drop their results."""

    job: bytes
    number: int
    session: int = 0


class Drop(Message, tag=22, frozen=True):
    """From the leader: these ranges are no longer wanted (done elsewhere or cancelled)."""

    job: bytes
    epoch: int
    ranges: tuple[tuple[int, Ranges], ...]


class Printed(Message, tag=23, frozen=True):
    """What tasks wrote: (stage, index, fd, bytes)."""

    job: bytes
    lines: tuple[tuple[int, int, int, bytes], ...]
    dropped_bytes: int = 0


class Have(Message, tag=24, frozen=True):
    """The sender holds these blobs: its tasks stored them (`grid.put`; this goes before any frame
    or result that may name them), or it was asked to keep them. `refused`: it was asked to, and
    does not. `sizes`, `tasks`: how many bytes tasks stored, and which (stage, number) did.
    """

    job: bytes
    blobs: tuple[bytes, ...]
    refused: tuple[bytes, ...] = ()
    sizes: tuple[int, ...] = ()
    tasks: tuple[tuple[int, int], ...] = ()


class Evidence(Message, tag=91, frozen=True):
    """A peer has signed a wrong result: a verdict (`grid.protocol.evidence`), and its judge's
    certificates.
    """

    verdict: Signed
    chain: Chain


# ---- children of tasks ----


class Relay(Message, tag=30, frozen=True):
    """A frame of the local channel between the job's leader and a child process at another peer
    (nested stages, both ways).

    `token` is the name that the child's peer gives the child. `header` and `body` are the frame's;
    a body in a file comes as a blob (at the sender) instead.
    """

    job: bytes
    token: int
    header: bytes
    body: bytes = b""
    blob: bytes = b""
    size: int = 0


class RelayClosed(Message, tag=31, frozen=True):
    """To the leader: the child is gone, its unfinished stages are cancelled. From the leader: it
    forgot the child's stages (the connection was lost, or the child broke the protocol: `why`), so
    the child can only be ended.
    """

    job: bytes
    token: int
    why: str = ""


# ---- questions about jobs ----


class Ask(Message, tag=40, frozen=True):
    """Request to a peer that leads or archives a job: a control method and its JSON."""

    method: str
    params: bytes


class Question(msgspec.Struct, frozen=True):
    """An Ask's parameters, of whatever method. -1: none of that log is wanted, nothing was seen."""

    job: str = ""
    stdout: Position = -1
    stderr: Position = -1
    print: Position = -1
    seen: Position = -1
    stage: Position = -1
    index: Position = -1
    wait_s: float = 0.0
    replica: bool = False
    held: bool = False
    """Also output that isn't shown yet: for replicas."""
    force: bool = False
    history: str = ""
    """The branch that gave the last answer; see `shown`."""
    shown: Annotated[list[Span], msgspec.Meta(max_length=SPANS_MAX)] = []
    """What the asker has shown. If this peer has another output there, the answer is an error."""


class Answer(Message, tag=41, frozen=True):
    """Reply to Ask: JSON, and raw bytes where the method has some."""

    result: bytes
    body: bytes = b""


class FindBlob(Message, tag=46, frozen=True):
    """Request to a job's leader: who holds this blob?

    task: (stage, number) of one that wants it, though nobody has it who was named before.
    """

    job: bytes
    blob: bytes
    task: tuple[int, int] | None = None


class Holders(Message, tag=47, frozen=True):
    """Reply to FindBlob: peer ids, best first. again: the task is to run again, not to fail."""

    peers: tuple[bytes, ...]
    again: bool = False


class Renew(Message, tag=44, frozen=True):
    """Request: a shorter certificate chain than this one, the asker's."""

    chain: Chain
    claim: Claim


class Renewed(Message, tag=45, frozen=True):
    """Reply to Renew: the encoded chain."""

    chain: bytes


class RosterDigest(Message, tag=86, frozen=True):
    """The digest of the sender's statements about members (`dht.core.roster`)."""

    digest: Annotated[bytes, msgspec.Meta(max_length=32)]


class RosterWanted(Message, tag=87, frozen=True):
    """Request: statements other than those with these names."""

    held: tuple[bytes, ...]


class RosterPage(Message, tag=88, frozen=True):
    """Reply to RosterWanted."""

    statements: bytes


# ---- replicas ----


class Enlist(Message, tag=50, frozen=True):
    """Request: hold an empty replica of this branch's log. It replaces an older one there."""

    spec: SignedSpec
    branch: Branch
    # (blob, size) the job needs wherever it is led: fetched in the background
    blobs: tuple[tuple[bytes, int], ...] = ()
    key: bytes = b""  # the job's: see grid/protocol/sealing.py
    lineage: Lineage = ()  # the sender's, extended to the receiver


class Enlisted(Message, tag=51, frozen=True):
    """Reply to Enlist: the journal exists on disk under this incarnation."""

    incarnation: int


class Mail(Message, tag=52, frozen=True):
    """A consensus message between two replicas of a branch (grid/replication/raft/messages.py)."""

    job: bytes
    branch: bytes
    sender: int  # incarnations; the peers are the session's two ends
    to: int
    data: bytes


class Dismissed(Message, tag=53, frozen=True):
    """From a branch's leader: this incarnation is in its group no more. Its journal may go."""

    job: bytes
    branch: bytes
    incarnation: int


class Survey(Message, tag=54, frozen=True):
    """Request: what do you have of this job? Asked when no leader was heard for a while.

    term, index: of the last entry that the sender knows to be final. incarnation: the receiver's,
    as the sender knows it.
    """

    job: bytes
    branch: bytes
    term: int = 0
    index: int = 0
    incarnation: int = 0


class Surveyed(Message, tag=55, frozen=True):
    """Reply to Survey. `led`: the sender hears a leader of a history that has all that is final.
    incarnation 0: it has no replica; 1: another than was asked for. It isn't given away, because
    whoever knows it can write to the replica.
    """

    incarnation: int
    term: int = 0
    last_term: int = 0
    last_index: int = 0
    led: bool = False
    final: bool = False
    overtaken: bool = False
    """The sender follows a branch of this history that has been confirmed."""
    leader: bytes = b""
    steady: bool = False
    """The job goes on in this history, and the sender saw no gap in which a branch was due."""


class Endorse(Message, tag=56, frozen=True):
    """Request to a voter by the leader of `epoch`: sign that you know me as such."""

    job: bytes
    branch: bytes
    epoch: int


class Endorsed(Message, tag=57, frozen=True):
    """Reply to Endorse."""

    endorsement: Endorsement


class Prepare(Message, tag=62, frozen=True):
    """Request from a job's leader or submitter: find out whether you can start the job.

    The receiver answers at once with what it knows, and works on the question in the background, so
    the sender asks again. Only peers with the feature `PREPARE` understand this message.
    """

    job: bytes
    key: bytes = b""  # the job's: see grid/protocol/sealing.py


class Prepared(Message, tag=63, frozen=True):
    """Reply to Prepare. `reason` tells people why the sender is unable to start the job."""

    state: Literal["preparing", "ready", "unable"]
    reason: str = ""


class Fetching(Message, tag=60, frozen=True):
    """Request: I fetch this blob. Who else does, and which chunks of it do you have?"""

    blob: bytes


class Chunks(Message, tag=61, frozen=True):
    """size: of the blob; 0: there is nothing of it here. here, coming: a bit for each chunk, the
    lowest one first: whether it is here, or on its way here. peers: others that fetch the blob.
    """

    size: int = 0
    here: bytes = b""
    coming: bytes = b""
    peers: tuple[bytes, ...] = ()


class Keep(Message, tag=58, frozen=True):
    """From a job's leader: keep copies of these (blob, size), fetched from me or `holders`."""

    job: bytes
    blobs: tuple[tuple[bytes, int], ...]
    holders: tuple[bytes, ...] = ()


class Release(Message, tag=70, frozen=True):
    """From a job's leader, after a checkpoint: the stages below `next_stage` are over, and of its
    blobs the job needs only these (`grid.storage.needed`)."""

    job: bytes
    next_stage: int
    needed: bytes


class Files(Message, tag=80, frozen=True):
    """A request about grid://, or its answer (grid/filesystem/messages.py)."""

    data: bytes


class Discard(Message, tag=75, frozen=True):
    """From a job's leader: the job needs these blobs no longer (`grid.discard`)."""

    job: bytes
    blobs: tuple[bytes, ...]


AnyMessage: TypeAlias = (
    Announcement
    | JobsWanted
    | PolicyChanged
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
)

_decoder: msgpack.Decoder[AnyMessage] = msgpack.Decoder(AnyMessage)


def encode(message: Message) -> bytes:
    """Canonical bytes."""
    return codec.encode(message)


def decode(data: bytes) -> AnyMessage:
    """Raises codec.CodecError on anything that is no message."""
    try:
        return _decoder.decode(data)
    except ValueError as error:
        raise codec.CodecError(f"not a message: {error}") from None
