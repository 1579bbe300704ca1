"""Routes what other peers send: each message goes to the part that handles its type.

- A message that breaks a rule is counted and dropped. It never ends the connection, for the peer
  may be honest and merely late: the job has ended here, or the epoch is over.
- `grid.peer.policy.access` says who may send what.
- Nothing is handled before this peer's parts are there (`ready`).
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
)
"""The messages that `JobMessages` delivers."""
BAD = (RefusedError, BadSignature, CodecError, MembershipError, PeerError)
Handler: TypeAlias = Callable[[PeerId, Any], Any]
"""Takes the sender and the message; may be a coroutine function. Returns the answer to a request.
"""
log = logging.getLogger(__name__)


class MessageRouter:
    """The mesh's handler (`grid.transport.handler`)."""

    admission: Admission
    check: Callable[[PeerId, Message], None]
    messages: Mapping[type, Handler]
    requests: Mapping[type, Handler]
    up: Callable[[PeerId, Hello], None]
    down: Callable[[PeerId], None]

    def __init__(self, store: BlobStore) -> None:
        self.ready = trio.Event()
        """Set by whoever has filled the tables."""
        self.counters: Counter[str] = Counter()
        self.blobs = BlobServer(store)

    # ---- connections ----

    async def on_up(self, peer: PeerId, hello: Hello) -> None:
        """See MeshHandler."""
        await self.ready.wait()
        self.up(peer, hello)

    async def on_down(self, peer: PeerId, why: str) -> None:
        """See MeshHandler."""
        await self.ready.wait()
        log.debug("connection to %s ended: %s", peer.hex()[:8], why)
        self.down(peer)

    async def admit(self, invite: bytes, key: bytes, hello: Hello) -> Chain:
        """See MeshHandler."""
        await self.ready.wait()
        return await self.admission.admit(hello)

    async def read_blob(self, peer: PeerId, blob: bytes, offset: int, length: int) -> bytes | None:
        """See MeshHandler."""
        await self.ready.wait()
        return await self.blobs.read(blob, offset, length)

    # ---- messages ----

    async def on_message(self, peer: PeerId, message: bytes) -> None:
        """See MeshHandler."""
        await self.ready.wait()
        try:
            await self._handle(self.messages, peer, decode(message))
        except BAD as error:
            self.counters[type(error).__name__] += 1
            log.debug("a message of %s was dropped: %s", peer.hex()[:8], error)
        except OSError as error:  # this machine's disk, or the job has ended here meanwhile
            log.warning("a message of %s came to nothing: %s", peer.hex()[:8], error)
        # ours: it costs this message, for the next one may be about another job
        except Exception as error:
            self.counters["faults"] += 1
            log_fault(f"a message of {peer.hex()[:8]}", error)

    async def on_request(self, peer: PeerId, message: bytes) -> bytes:
        """See MeshHandler."""
        await self.ready.wait()
        try:
            return encode(await self._handle(self.requests, peer, decode(message)))
        except ControlError as error:
            raise RemoteError(error.code, f"{error.message}\n{error.hint}") from None
        except BAD as error:
            self.counters[type(error).__name__] += 1
            raise RemoteError(getattr(error, "code", "refused"), str(error)) from None

    async def _handle(self, table: Mapping[type, Handler], peer: PeerId, message: Message) -> Any:
        handler = table.get(type(message))
        if handler is None:
            raise RefusedError(f"{type(message).__name__} is not expected here")
        self.check(peer, message)
        found = handler(peer, message)
        return await found if isinstance(found, Awaitable) else found


@dataclass
class JobMessages:
    """Hands messages about a job to its run or its helper on this peer."""

    jobs: JobRegistry
    helper: Helper
    outgoing: OutgoingQueue

    def deliver(self, peer: PeerId, message: Any) -> None:
        """Handle a message. Raises what the run or the helper does."""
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
                # it has not heard that the job is over
                self.outgoing.post(peer, entry.announcement)

    async def steal(self, peer: PeerId, message: Steal) -> Message:
        """Return tasks for an idle peer, or who may have some."""
        # Needs are read before the tasks are chosen. `Access.check` has just found that the peer
        # has them, and tasks that depend on a later need can't be in this grant.
        job = JobId(message.job)
        known = self.jobs.led.get(job) or self.jobs.board.get(job)
        if known is None and job in self.helper.jobs:
            return Nothing()  # Without the spec, nothing shows that the peer may run the job.
        needs = self.jobs.board.needs.of(known.spec) if known is not None else ()
        answer = await self._steal(job, peer, message)
        # Only the leader asks for bare ranges, and it knows the needs.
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
        """Return the peers that may hold a blob of a job led here."""
        run = self.jobs.led.get(JobId(message.job))
        if run is None:
            return Holders((), again=True)
        again = message.task is not None and run.runs_again(message.task, message.blob)
        return Holders(tuple(await run.find(message.blob)), again)


def _with_key(answer: Message, key: bytes) -> Message:
    return replace(answer, key=key) if key and isinstance(answer, Give) else answer
