"""The bytes a job needs on one peer: blobs its children ask for, its input files.

Every blob is pinned for the job while the job is here. Rules: a child names blobs by hash and size
only; what is fetched is verified before its path is told; an error becomes one line for the child's
caller.
"""

from __future__ import annotations

import math
import re
from collections.abc import Awaitable, Callable, Container, Iterable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import trio

from dht.core.identity import PeerId
from grid import msgpack
from grid.ipc import frames, wire
from grid.protocol import limits
from grid.protocol.errors import BlobLostError, RefusedError
from grid.protocol.job import BlobRef, JobId
from grid.protocol.messages import Relay
from grid.storage import payload as payloads
from grid.storage.blobs.blob import (
    BLOB_ERRORS,
    CHUNK_BYTES,
    BlobId,
    BlobMissing,
    BlobUnavailable,
    StoreFull,
)
from grid.storage.exchange import Exchange
from grid.storage.payload import Payload
from grid.storage.stored_blobs import StoredBlobs
from grid.storage.stored_blobs import Task as Task

if TYPE_CHECKING:
    from grid.storage.blobs.fetch import Fetcher
    from grid.storage.blobs.inputs import InputTree
    from grid.storage.blobs.store import BlobStore
    from grid.storage.loans import Loans

REQUESTS_MAX = 4096
"""Of one job, unanswered. A thread makes one at a time."""
_NAMES = re.compile(f"([0-9a-f]{{64}}){re.escape(wire.NAMES_SUFFIX)}")
FindHolders = Callable[[bytes], Awaitable[Sequence[PeerId]]]


async def nobody(blob: bytes) -> Sequence[PeerId]:
    """There are no other peers."""
    return ()


async def _give_up(task: Task | None, blob: bytes) -> None:
    pass


async def _one() -> int:
    return 1


def relayed(message: Relay, decoder: msgpack.Decoder[Any]) -> Any:
    """Return the frame that a message carries. Raises RefusedError."""
    try:
        return decoder.decode(message.header)
    except ValueError as error:
        raise RefusedError(f"not a frame: {error}") from None


class Quota(NamedTuple):
    """What a job may store on the machine of this name, if that is less than its share of the
    store.
    """

    machine: str
    size: int | None


class JobData:
    """One job's blobs and inputs here. `inputs` is set once the manifest is here."""

    def __init__(
        self,
        job: JobId,
        store: BlobStore,
        fetcher: Fetcher | None = None,
        find: FindHolders = nobody,
    ) -> None:
        self.job = job
        self.owner = job.hex()
        self.store = store
        self.inputs: InputTree | None = None
        self.manifest: Path | None = None
        self.exchange: Exchange | None = None
        self.fetched: list[bytes] = []
        self.stored: Callable[[Task, bytes, int], None] = lambda task, blob, size: None
        """Told what tasks store, before anything may name it."""
        self.recover: Callable[[Task | None, bytes], Awaitable[None]] = _give_up
        """Called when nobody has a blob that a task (None: the driver) wants, before that is tried
        once more."""
        self.loans: Loans | None = None
        """None: the job is in no sandbox, and reads the store's own files."""
        self.counts = StoredBlobs()
        self.discarded: Callable[[dict[bytes, list[Task]]], list[bytes]] = list
        """Told of blobs that the script has freed, and who stored them. Returns those that may
        go.
        """
        self.count_slots: Callable[[], Awaitable[int]] = _one
        self.files: Callable[[bytes], Awaitable[str]] | None = None
        """Answers requests about grid://."""
        self.quota: Quota | None = None
        """None: the store is the job's alone."""
        self._fetcher = fetcher
        self._find = find
        self._requests = 0
        self._sizes: dict[bytes, int] = {}  # of what its processes have stored here
        self._stored_bytes = self._coming_bytes = 0
        self._flooded = False

    @property
    def bytes_per_s(self) -> float | None:
        """How fast blobs have come from other peers lately; None while that isn't known."""
        return self._fetcher.meter.bytes_per_s if self._fetcher is not None else None

    async def path(self, blob: bytes, size: int, holders: Sequence[PeerId] = ()) -> Path:
        """A file with the blob's content. Raises PeerError or OSError when it is not to be had."""
        name: BlobId = blob  # type: ignore[assignment]
        self.store.pin(self.owner, name)
        path = await self.store.path(name)
        if path is not None:
            return path
        if self._fetcher is None:
            raise FileNotFoundError(f"no peer holds blob {blob.hex()[:12]}")
        known = list(holders) or list(await self._find(blob))
        try:
            path = await self._fetcher.fetch(name, size, known, more_holders=self._find)
        except BLOB_ERRORS as error:
            raise BlobLostError(str(error)) from error
        self.store.pin(self.owner, name)  # with its size
        self.fetched.append(blob)
        return path

    async def lend(self, path: Path) -> Path:
        """Return where the job's processes can read a file that `path` has returned. Raises
        OSError.
        """
        return path if self.loans is None else await self.loans.lend(path)

    async def read(self, ref: BlobRef, holders: Sequence[PeerId] = ()) -> bytes:
        """All bytes of a blob."""
        return await trio.Path(await self.path(ref.id, ref.size, holders)).read_bytes()

    async def put(self, path: str, data: bytes, durable: bool = False) -> bytes:
        """Store bytes, or a file that the peer has taken; return the blob's name. Raises PeerError,
        OSError.
        """
        try:
            if path:
                guard = self.exchange is not None and self.exchange.hostile
                return bytes(
                    await self.store.adopt(
                        Path(path), durable=durable, owner=self.owner, guard=guard
                    )
                )
            return bytes(await self.store.put(data, durable=durable, owner=self.owner))
        except StoreFull as error:
            raise BlobLostError(str(error)) from error

    async def take(self, path: str) -> bytes:
        """Store the file that a child has named; return the blob's name. Raises PeerError,
        OSError.
        """
        assert self.exchange is not None
        with self.exchange.taking(path) as taken, self._room_for(taken.lstat().st_size):
            return await self.put(str(taken), b"")

    @contextmanager
    def _room_for(self, size: int) -> Iterator[None]:
        """Hold so many bytes of the job's quota while they are stored. Raises RefusedError."""
        if self.quota is not None:
            own, room = (
                self._stored_bytes,
                self.store.pins.room_bytes(self.owner, self.store.quota_bytes),
            )
            allowed = min(self.quota.size or math.inf, own + max(0, room))
            if own + self._coming_bytes + size > allowed:
                self._flooded = True
                rejoin = "use grid leave; grid join -d --scratch SIZE"
                more = (
                    rejoin if allowed == self.quota.size else "free some space and restart the peer"
                )
                what = (
                    f"the job stored more than {int(allowed) >> 20:,} MiB on {self.quota.machine}"
                )
                raise RefusedError(
                    f"{what}: call grid.discard on what it no longer needs, or {more} there"
                )
        self._coming_bytes += size
        try:
            yield
        finally:
            self._coming_bytes -= size

    async def serve(
        self,
        post: Callable[[wire.ToChild], None],
        message: wire.Message,
        data: bytes,
        task: Task | None = None,
    ) -> None:
        """Answer one request of a child. task: what it runs; None for a driver."""
        assert isinstance(
            message,
            wire.Put | wire.Fetch | wire.OpenInput | wire.ListInputs | wire.CountSlots | wire.Files,
        )
        reply = wire.Reply(message.id)
        self._requests += 1
        try:
            if self._requests > REQUESTS_MAX:
                raise RefusedError(
                    f"the job waits for more than {REQUESTS_MAX} answers of one machine: use fewer threads"
                )
            match message:
                case wire.Put(id_, path):
                    with self._room_for(len(data)):
                        blob = await (self.take(path) if path else self.put("", data))
                    size = self.store.size(BlobId(blob)) or 0
                    self._stored_bytes += size - self._sizes.get(blob, 0)
                    self._sizes[blob] = size
                    self.counts.add(blob, task)
                    if task is not None:
                        self.stored(task, blob, size)
                    reply = wire.Reply(id_, text=blob.hex())
                case wire.Fetch(id_, ref, name=name) if name and self.loans is not None:
                    reply = wire.Reply(id_, path=str(self.loans.name(bytes.fromhex(ref), name)))
                case wire.Fetch(id_):
                    reply = wire.Reply(
                        id_, path=str(await self.lend(await self._stored_path(message, task)))
                    )
                case wire.OpenInput(id_, name):
                    reply = wire.Reply(id_, path=str(await self._input(name)))
                case wire.ListInputs(id_):
                    reply = wire.Reply(
                        id_, path=str(await self.lend(self.manifest)) if self.manifest else ""
                    )
                case wire.Files(id_) if self.files is not None:
                    reply = wire.Reply(id_, text=await self.files(data))
                case wire.CountSlots(id_):
                    reply = wire.Reply(id_, text=str(await self.count_slots()))
        # whatever it was, it is the child's one line, never the peer's end
        except Exception as error:
            reply = wire.Reply(message.id, error=f"{error}" or type(error).__name__)
        finally:
            self._requests -= 1
        post(reply)

    async def _stored_path(self, wanted: wire.Fetch, task: Task | None) -> Path:
        try:
            return await self._fetch(wanted)
        except BlobLostError as error:
            if not isinstance(error.__cause__, BlobUnavailable | BlobMissing):
                raise  # there is no room for it here
        await self.recover(task, bytes.fromhex(wanted.ref))
        return await self._fetch(wanted)

    async def _fetch(self, wanted: wire.Fetch) -> Path:
        """Return the file of the whole blob, or the one to which the wanted part was written."""
        blob = BlobId(bytes.fromhex(wanted.ref))
        if blob in self.counts.freed and not wanted.holders and not self.store.has(blob):
            raise FileNotFoundError(
                f"blob {wanted.ref[:12]} was given to grid.discard: call that after its last use"
            )
        holders = [PeerId(bytes.fromhex(peer)) for peer in wanted.holders[: limits.HOLDERS_MAX]]
        whole = not wanted.into or wanted.length == wanted.size or wanted.size <= CHUNK_BYTES
        if whole or self._fetcher is None or await self.store.intact(blob):
            return await self.path(blob, wanted.size, holders)
        assert self.exchange is not None
        path = self.exchange.private_path()
        try:
            await self._fetcher.fetch_part(
                blob, wanted.size, holders, wanted.offset, wanted.length, path, self._find
            )
        except (BlobUnavailable, OSError) as error:
            raise BlobLostError(str(error)) from error
        return self.exchange.give(path, wanted.into)

    def relay(
        self, token: int, frame: wire.Message, payload: Payload
    ) -> Callable[[], Awaitable[Relay]]:
        """What makes the message that carries a frame to or from another peer's child, when its
        turn to leave has come.

        A long payload becomes a blob here, which the receiver fetches.
        """

        async def make() -> Relay:
            header, size = frames.encode(frame)[frames.PREFIX.size :], payloads.size_of(payload)
            content = payloads.read(payload)
            payloads.release(payload)
            if size <= limits.SEGMENT_INLINE_BYTES:
                return Relay(self.job, token, header, content)
            return Relay(self.job, token, header, b"", await self.put("", content), size)

        return make

    async def _input(self, name: str) -> Path:
        if self.inputs is None:
            raise FileNotFoundError(f"the job was submitted without input files: add --file {name}")
        return await self.inputs.materialize(name)

    def release(self, needed: Container[bytes]) -> None:
        """The job needs no other blobs any more."""
        self.store.trim(self.owner, needed)
        self.delete(self.loans.release(needed) if self.loans is not None else ())
        self.fetched = [blob for blob in self.fetched if blob in needed]
        self.counts.trim(needed)
        self._stored_bytes -= sum(
            self._sizes.pop(blob) for blob in list(self._sizes) if blob not in needed
        )
        named = map(_NAMES.fullmatch, self.exchange.names() if self.exchange is not None else ())
        self.delete(
            [blob for found in named if found and (blob := bytes.fromhex(found[1])) not in needed]
        )

    def discard(self, message: wire.Discard) -> None:
        """The script needs these no longer."""
        blobs = map(bytes.fromhex, message.blobs)
        if freed := {
            blob: tasks for blob in blobs if (tasks := self.counts.discard(blob)) is not None
        }:
            for blob in self.discarded(freed):
                del freed[blob]
                self.delete([blob])
            for blob in freed:  # the job needs these for something else
                self.counts.freed.pop(blob, None)

    def delete(self, blobs: Iterable[bytes]) -> None:
        """Delete blobs here, unless something else than this job needs them."""
        for blob in map(BlobId, blobs):
            if self.exchange is not None:
                self.exchange.remove_folder(blob.hex() + wire.NAMES_SUFFIX)
            self._stored_bytes -= self._sizes.pop(blob, 0)
            self.store.unpin(self.owner, blob)
            self.store.discard(blob)
            if self.loans is not None:
                self.loans.end(blob)

    def close(self) -> None:
        """The job is over here: its blobs may be evicted, and after a flood they are."""
        if self._flooded:
            self.store.pins.doom(self.owner)
        self.store.unpin(self.owner)
