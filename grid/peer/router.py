"""Passes each message from another peer to the handler for its type.

The mesh (this peer's set of encrypted connections to other peers) calls `MessageRouter` for
everything that it receives. `Peer`, the daemon's main class, fills in the router's tables of
handlers. `JobMessages` is the handler for most messages about running jobs.

- A message that breaks a rule is counted and dropped, but the connection stays open. The sender may
  be honest and merely late: the job may have ended, or may have a new leader.
- Before a handler runs, `grid.peer.policy.access` checks that the sender may send the message.
- Nothing is handled until `Peer` has built all handlers and has set `MessageRouter.ready`.
"""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, TypeAlias

import trio
from msgspec.structs import replace

from dht.core.identity import BadSignature, PeerId
from dht.core.membership import Chain, MembershipError
from dht.supervision import log_fault
from grid.ipc.control_client import ControlError
from grid.protocol import codec
from grid.protocol.codec import CodecError
from grid.protocol.errors import PeerError, RefusedError
from grid.protocol.job import JobId
from grid.protocol.messages import (
    Accepted,
    Beat,
    Claims,
    Completed,
    Drop,
    FindBlob,
    Give,
    GrantChain,
    GrantTaken,
    Have,
    Holders,
    Message,
    Needs,
    Nothing,
    Printed,
    Relay,
    RelayClosed,
    Steal,
    TaskCheckpoint,
    TaskResume,
    TaskSaved,
    decode,
    encode,
)
from grid.protocol.signed import Completion
from grid.storage.blobs.serving import BlobServer
from grid.transport.errors import RemoteError
from grid.transport.hello import Hello

if TYPE_CHECKING:
    from grid.peer.job_registry import JobRegistry
    from grid.peer.members.admission import Admission
    from grid.storage.blobs.store import BlobStore
    from grid.transport.outgoing import OutgoingQueue
    from grid.worker.stealing.helper import Helper

ABOUT_JOBS = (
    Accepted,
    Beat,
    Claims,
    Completed,
    Drop,
    GrantChain,
    GrantTaken,
    Have,
    Needs,
    Printed,
    Relay,
    RelayClosed,
    TaskCheckpoint,
    TaskResume,
    TaskSaved,
)
"""The types of the messages that `JobMessages.deliver` handles."""
SENDER_ERRORS = (RefusedError, BadSignature, CodecError, MembershipError, PeerError)
"""The exceptions which mean that a message was invalid or not allowed."""
Handler: TypeAlias = Callable[[PeerId, Any], Any]
"""A function or coroutine function that takes the sender and the message. The handler of a request
returns the answer.
"""
log = logging.getLogger(__name__)


class MessageRouter:
    """The peer's implementation of `grid.transport.handler.MeshHandler`.

    `messages` has the handlers of one-way messages, and `requests` has those of messages that
    expect an answer.
    """

    admission: Admission
    check: Callable[[PeerId, Message], None]
    messages: Mapping[type, Handler]
    requests: Mapping[type, Handler]
    up: Callable[[PeerId, Hello], None]
    down: Callable[[PeerId], None]

    def __init__(self, store: BlobStore) -> None:
        self.ready = trio.Event()
        """An event that `Peer` sets once it has assigned all the attributes above."""
        self.counters: Counter[str] = Counter()
        self.blobs = BlobServer(store)
        self.name: Callable[[PeerId], str] = lambda peer: peer.hex()[:8]
        """A function that returns a machine's name for a message to the user."""

    # ---- connections ----

    async def on_up(self, peer: PeerId, hello: Hello) -> None:
        """Pass a new connection to the callback `up`."""
        await self.ready.wait()
        self.up(peer, hello)

    async def on_down(self, peer: PeerId, why: str) -> None:
        """Pass the end of a connection to the callback `down`."""
        await self.ready.wait()
        log.debug("connection to %s ended: %s", peer.hex()[:8], why)
        self.down(peer)

    async def admit(self, invite: bytes, key: bytes, hello: Hello) -> Chain:
        """Return a certificate chain for a machine that joins with an invite.

        Raises RemoteError if the machine is refused.
        """
        await self.ready.wait()
        return await self.admission.admit(hello)

    async def read_blob(self, peer: PeerId, blob: bytes, offset: int, length: int) -> bytes | None:
        """Return a range of a stored blob (a file named by its hash) for another peer."""
        await self.ready.wait()
        return await self.blobs.read(blob, offset, length)

    # ---- messages ----

    async def on_message(self, peer: PeerId, message: bytes) -> None:
        """Handle a one-way message. Errors are logged and never raised."""
        await self.ready.wait()
        try:
            await self._handle(self.messages, peer, decode(message))
        except SENDER_ERRORS as error:
            self.counters[type(error).__name__] += 1
            log.debug("a message from %s was dropped: %s", peer.hex()[:8], error)
        # Either this machine's disk has failed, or the job has ended here in the meantime.
        except OSError as error:
            log.warning("a message from %s could not be handled: %s", self.name(peer), error)
        # Any other exception is a bug in peergrid. The connection also serves other jobs, so it
        # stays open and only this message is lost.
        except Exception as error:
            self.counters["faults"] += 1
            log_fault(f"a message from {self.name(peer)}", error)

    async def on_request(self, peer: PeerId, message: bytes) -> bytes:
        """Return the encoded answer to a request. Raises RemoteError if the request is refused."""
        await self.ready.wait()
        try:
            return encode(await self._handle(self.requests, peer, decode(message)))
        except ControlError as error:
            raise RemoteError(error.code, f"{error.message}\n{error.hint}") from None
        except SENDER_ERRORS as error:
            self.counters[type(error).__name__] += 1
            raise RemoteError(getattr(error, "code", "refused"), str(error)) from None

    async def _handle(self, table: Mapping[type, Handler], peer: PeerId, message: Message) -> Any:
        handler = table.get(type(message))
        if handler is None:
            raise RefusedError(f"{type(message).__name__} is not an expected type of message")
        self.check(peer, message)
        found = handler(peer, message)
        return await found if isinstance(found, Awaitable) else found


@dataclass
class JobMessages:
    """Delivers messages about a job to the part of this peer that works on the job.

    If this peer leads the job (runs its script), messages go to the job's `JobRun`. If this peer
    only runs tasks for another leader, they go to the `Helper`.
    """

    jobs: JobRegistry
    helper: Helper
    outgoing: OutgoingQueue

    def deliver(self, peer: PeerId, message: Any) -> None:
        """Deliver a one-way message. Exceptions from the run or the helper propagate."""
        completed = isinstance(message, Completed)
        job = JobId(
            codec.decode(message.signed.payload, Completion).job if completed else message.job
        )
        run = self.jobs.led.get(job)
        if isinstance(message, Needs):
            self.helper.needed(peer, message)
            return
        if run is not None:
            if isinstance(message, Have) and run.copies is not None:
                run.copies.have(peer, message.blobs, message.refused, message.sizes)
            if run.helpers is not None:
                run.helpers.handle(peer, message)
            else:
                run.hold(peer, message)
            return
        helped = self.helper.jobs.get(job)
        if helped is not None and helped.remote is not None:
            helped.remote.handle(peer, message)
        elif isinstance(message, Claims | Completed) and job in self.jobs.archived:
            entry = self.jobs.board.get(job)
            if entry is not None:
                # The sender doesn't know yet that the job has ended, so send it the announcement
                # that says so.
                self.outgoing.post(peer, entry.announcement)

    async def steal(self, peer: PeerId, message: Steal) -> Message:
        """Answer an idle peer's request for tasks. The answer holds tasks, or names peers that may
        have some.

        If the job needs optional protocol features, the tasks are wrapped in a `Needs` message that
        lists those features.
        """
        # A job's needs are the optional protocol features that it requires. `Access.check` has just
        # confirmed that the peer meets all current needs. The job may gain another need before the
        # answer is ready. We read the needs before choosing tasks, so that the answer lists only
        # needs that were checked.
        job = JobId(message.job)
        known = self.jobs.led.get(job) or self.jobs.board.get(job)
        if known is None and job in self.helper.jobs:
            # Without the job's description, we can't check that the peer may run the job.
            return Nothing()
        needs = self.jobs.board.needs.of(known.spec) if known is not None else ()
        answer = await self._steal(job, peer, message)
        # A `bare` request asks only for the tasks' numbers, without their arguments. It comes from
        # the leader, which is taking tasks back. The leader already knows the needed features, so
        # they are not sent.
        return (
            Needs(job, needs, answer)
            if needs and isinstance(answer, Give) and not message.bare
            else answer
        )

    async def _steal(self, job: JobId, peer: PeerId, message: Steal) -> Message:
        run, helped = self.jobs.led.get(job), self.helper.jobs.get(job)
        if run is not None and run.helpers is not None:
            return _with_key(await run.helpers.steal(peer, message), run.key)
        if helped is not None and helped.remote is not None and helped.ready.is_set():
            return _with_key(await helped.remote.steal(peer, message), helped.key)
        return Nothing(state="final" if job in self.jobs.archived else "")

    async def find_blob(self, peer: PeerId, message: FindBlob) -> Holders:
        """Return the peers that may store a blob. The blob belongs to a job that this peer
        leads.
        """
        run = self.jobs.led.get(JobId(message.job))
        if run is None:
            return Holders((), again=True)
        again = message.task is not None and run.runs_again(message.task, message.blob)
        return Holders(tuple(await run.find(message.blob)), again)


def _with_key(answer: Message, key: bytes) -> Message:
    """If `answer` contains tasks, add the key that decrypts the job's environment variables."""
    return replace(answer, key=key) if key and isinstance(answer, Give) else answer
