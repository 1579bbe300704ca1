"""Gives a job's processes on this peer access to blobs and input files.

A job's processes are the driver, which runs the script, and the workers, which run tasks. They do
not use the peer's blob store or the network themselves. They send requests to the peer, and
`JobData.serve` answers them.

For example, a task returns a large object with `grid.store`. Its worker writes a file and sends
`wire.Put`, and `_put` moves the file into the store and replies with its hash. A worker on another
machine later sends `wire.Fetch` with that hash. There, `_fetch` downloads the blob from a *holder*
(a peer that has it), and the reply is a path at which the worker can read it.

- A process refers to a blob by its hash and size, never by a path in the store.
- A blob from another peer is verified before a process receives its path.
- Every blob that the job uses is pinned, which protects it from eviction while the job is on this
  peer.
- If a request fails, the process receives a one-line error message and the peer carries on.

Two different limits apply to what a job stores:

- Ordinary blobs must fit into the job's `Quota`, or the request fails (`_room_for`).
- Output files, which tasks write into the job's folder, are exempt from the store's quota and wait
  for free disk space instead (`_take_output_file`).

The store tries to leave some of the disk free, which is its *reserve*. Work that is further along
may use more of that reserve, so that it can finish on a nearly full disk:

    Action                                      Part of the reserve that must stay free
    keeping a copy for another machine          all
    starting a task (`has_room`)                a half
    storing a file that a task has written      a quarter

A sandboxed process (`Exchange.hostile`) could keep a file open and change it after it was hashed.
Its files are therefore stored with `guard`, which makes the store copy them instead of moving them.
"""

from __future__ import annotations

import math
import os
import re
import shutil
import time
from collections.abc import (
    AsyncIterator,
    Awaitable,
    Callable,
    Container,
    Iterable,
    Iterator,
    Sequence,
)
from contextlib import asynccontextmanager, contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import trio

from dht.core.bounded import BoundedTable
from dht.core.identity import PeerId, peer_from_hex, short_hash
from grid import msgpack
from grid.ipc import frames, wire
from grid.ipc.attempts import Cause
from grid.ipc.exposure_flags import GRID_FILES
from grid.ipc.phrases import command, format_limit
from grid.protocol import limits
from grid.protocol.errors import BlobLostError, NoRoomError, RefusedError
from grid.protocol.job import BlobRef, JobId
from grid.protocol.messages import Relay
from grid.protocol.reports import trace
from grid.protocol.reports.lane_recorder import LaneRecorder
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
    from grid.storage.hard_links import HardLinks

REQUESTS_MAX = 4096
"""The limit on one job's unanswered requests. Each thread makes one request at a time, so only a
job with thousands of threads reaches the limit.
"""
UNREPORTED_MAX = 1 << 14
"""The limit on the length of `JobData.fetched`, which nobody reads on the job's leader."""
STAGES_MEASURED_MAX = 256
"""The size of the tasks' output files is remembered for this many of the latest stages."""
_NAMES = re.compile(f"([0-9a-f]{{64}}){re.escape(wire.NAMES_SUFFIX)}")
"""Matches the name of a folder whose links give one blob its original file names. The group is the
blob's hash.
"""
FindHolders = Callable[[bytes], Awaitable[Sequence[PeerId]]]


async def no_holders(blob: bytes) -> Sequence[PeerId]:
    """Return no peers. This is the default function for finding a blob's holders (the peers that
    have it). It suits a job that runs without other peers.
    """
    return ()


async def _no_recovery(task: Task | None, blob: bytes) -> None:
    pass


async def _count_one_slot() -> tuple[int, str]:
    return 1, ""


def relayed(message: Relay, decoder: msgpack.Decoder[Any]) -> Any:
    """Decode the header of the frame that another peer has forwarded in `message`.

    A frame is a message between a job's process and a peer (see `grid.ipc.wire`). Raises
    RefusedError if the header is malformed.
    """
    try:
        return decoder.decode(message.header)
    except ValueError as error:
        raise RefusedError(f"a forwarded frame is malformed: {error}") from None


class Quota(NamedTuple):
    """The limit on the bytes that a job may store on this machine.

    `machine` is the machine's name, for error messages. `size` is the limit that `grid join
    --scratch` sets, if any. The job's share of the blob store is a second limit, and the lower one
    applies.
    """

    machine: str
    size: int | None


class JobData:
    """One job's blobs and input files on this peer.

    The code that runs the job sets the public attributes after construction. For example, it sets
    `inputs` once the list of input files has been downloaded. `stored`, `recover`, `discarded` and
    `files` are callbacks into that code, which this package can't import.
    """

    def __init__(
        self,
        job: JobId,
        store: BlobStore,
        fetcher: Fetcher | None = None,
        find: FindHolders = no_holders,
        count_slots: Callable[[], Awaitable[tuple[int, str]]] | None = None,
    ) -> None:
        """`count_slots` returns the grid's slots, and a warning if the number may be too low."""
        self.job = job
        self.owner = job.hex()
        """The name under which the job's blobs are pinned."""
        self.is_closed = False
        self.store = store
        self.inputs: InputTree | None = None
        self.manifest: Path | None = None
        """The file that lists the job's input files."""
        self.exchange: Exchange | None = None
        """The folder through which the job's processes and this peer pass files to each other."""
        self.fetched: list[bytes] = []
        """The blobs that have been downloaded and not yet reported to the job's leader."""
        self.stored: Callable[[Task, bytes, int, bool], None] = lambda *stored: None
        """A callback for when a task stores a blob. It runs before the task learns the name, and
        gets the task, the blob, its size, and whether it is one of the task's output files.
        On a helper, `RemoteScheduler` assigns it.
        """
        self.files_waiting = 0
        """The number of finished output files that wait for room on this disk."""
        self.recover: Callable[[Task | None, bytes], Awaitable[None]] = _no_recovery
        """A callback that tries to restore a blob that no peer could provide. It receives the
        requesting task, or None for the driver. The download is then tried once more.
        """
        self.links: HardLinks | None = None
        """The hard links through which a sandboxed job reads blobs. This is None if the job has no
        sandbox and reads the store's files directly.
        """
        self.exposure = 0
        """Bit flags for the outside data that the job's tasks here could read, such as `grid://`.
        Such data may change, which `--reuse` has to consider (see `grid.ipc.reuse.book`).
        """
        self.exposure_marks: dict[str, int] = {}
        """The files by which the job's processes report further flags, each with its flag."""
        self.counts = StoredBlobs()
        """The reference counts by which `grid.discard` knows that a blob has no user left."""
        self.discarded: Callable[[dict[bytes, list[Task]]], list[bytes]] = lambda freed: [*freed]
        """A callback for blobs that the script has freed with `grid.discard`. It receives a map
        from each blob to the tasks that stored the blob. It returns the blobs that can safely be
        deleted.
        """
        self._count_slots = count_slots or _count_one_slot
        self.files: Callable[[bytes], Awaitable[str]] | None = None
        """A callback that answers requests about the grid's shared file system (`grid://`).

        `open_workspace` assigns it, because the answers use the workspace's spool and hard links.
        """
        self.quota: Quota | None = None
        """The job's storage limit, or None if the job has the blob store to itself."""
        self.lane = LaneRecorder(time.time)
        """This machine's part of the job's trace, in which transfers are recorded."""
        self._fetcher = fetcher
        self._find = find
        self._requests = 0
        # These are the sizes of the blobs that the job's processes have stored on this peer.
        # `_stored_bytes` is their sum, and `_reserved_bytes` covers the requests in progress.
        self._sizes: dict[bytes, int] = {}
        self._stored_bytes = self._reserved_bytes = 0
        self._exceeded_quota = False
        # The second table adds up the output files of each task, and the first has the largest such
        # sum in each stage. `has_room` expects that much of the stage's further tasks.
        self._max_file_bytes_by_stage = BoundedTable[int, int](STAGES_MEASURED_MAX)
        self._file_bytes_by_task = BoundedTable[Task, int](REQUESTS_MAX)

    def current_exposure(self) -> int:
        """Return `exposure`, after adding the flags of the `exposure_marks` that exist by now."""
        for path, flag in self.exposure_marks.items():
            if not self.exposure & flag and os.path.lexists(path):
                self.exposure |= flag
        return self.exposure

    def log_to(
        self,
        stored: Callable[[Task, bytes, int, bool], None],
        recover: Callable[[Task | None, bytes], Awaitable[None]],
    ) -> None:
        """Set the callbacks of a leader whose job has a log."""
        self.stored = stored
        self.recover = recover

    def discard_with(self, discarded: Callable[[dict[bytes, list[Task]]], list[bytes]]) -> None:
        """Set the callback of a leader whose helpers are connected."""
        self.discarded = discarded

    @property
    def bytes_per_s(self) -> float | None:
        """The recent speed of downloads from other peers, or None if it has not been measured."""
        return self._fetcher.meter.bytes_per_s if self._fetcher is not None else None

    def bytes_per_s_from(self, peer: PeerId) -> float | None:
        """Return the recent speed of downloads from one peer, or None if it is unknown."""
        meter = self._fetcher.meters.get(peer) if self._fetcher is not None else None
        return meter.bytes_per_s if meter else None

    async def path(
        self, blob: bytes, size: int, holders: Sequence[PeerId] = (), kind: str = trace.DOWNLOAD
    ) -> Path:
        """Pin a blob for the job and return the path of its file. Download the blob first if
        necessary.

        If `holders` is empty, peers that have the blob are searched for. `kind` names the download
        in the job's trace. Raises BlobLostError or OSError if the blob cannot be obtained.
        """
        name: BlobId = blob  # type: ignore[assignment]
        self.store.pin(self.owner, name)
        path = await self.store.path(name)
        if path is not None:
            return path
        if self._fetcher is None:
            raise FileNotFoundError(
                f"no peer holds blob {short_hash(blob)}: use a stored file or object only in the "
                "job that stored it, and before grid.discard"
            )
        sources = list(holders) or list(await self._find(blob))
        # The trace names the sender only if there is a single candidate.
        sender = sources[0] if len(set(sources)) == 1 else b""
        try:
            with self.lane.during(kind, sender, max(0, size), blob):
                path = await self._fetcher.fetch(name, size, sources, more_holders=self._find)
        except BlobUnavailable as error:
            raise BlobLostError(error.describe(self._fetcher.name)) from error
        except BLOB_ERRORS as error:
            raise BlobLostError(str(error)) from error
        # Pinning again records the blob's size, which was unknown before the download.
        self.store.pin(self.owner, name)
        if len(self.fetched) < UNREPORTED_MAX:
            self.fetched.append(blob)
        return path

    async def expose(self, path: Path) -> Path:
        """Take a path that `JobData.path` returned, and return a path at which the job's processes
        can read the same file. Raises OSError.
        """
        return path if self.links is None else await self.links.expose(path)

    async def read(self, ref: BlobRef, holders: Sequence[PeerId] = ()) -> bytes:
        """Return the whole content of a blob, and download the blob first if necessary."""
        return await trio.Path(await self.path(ref.id, ref.size, holders)).read_bytes()

    async def copy(self, ref: BlobRef, target: Path) -> None:
        """Copy a blob to `target`, after downloading it if necessary. Raises what `path` raises."""
        async with self.briefly(ref) as source:
            await trio.to_thread.run_sync(shutil.copyfile, source, target)

    @asynccontextmanager
    async def briefly(self, ref: BlobRef) -> AsyncIterator[Path]:
        """Yield what `path` returns, but pin the blob only for the `with` block.

        The block may therefore outlast the job.
        """
        # A temporary `JobData` pins under a name of its own, so closing it drops only that pin.
        brief = JobData(self.job, self.store, self._fetcher, self._find)
        brief.owner, brief.lane = f"copy-{id(brief)}", self.lane
        try:
            yield await brief.path(ref.id, ref.size)
        finally:
            brief.close()

    async def put(self, path: str, data: bytes) -> bytes:
        """Store a blob for the job, and return its name.

        If `path` is empty, `data` is stored. Otherwise the file at `path` is moved into the store,
        and that file must already be in a folder that only the peer can access. Raises
        BlobLostError if the store is full, and OSError if the disk fails.
        """
        try:
            if path:
                guard = self.exchange is not None and self.exchange.hostile
                return await self.store.adopt(Path(path), owner=self.owner, guard=guard)
            return await self.store.put(data, owner=self.owner)
        except StoreFull as error:
            raise BlobLostError(str(error)) from error

    async def take(self, path: str) -> bytes:
        """Store a file that one of the job's processes has written, and return the blob's name.
        Raises PeerError or OSError.
        """
        assert self.exchange is not None
        with (
            self.exchange.taking(path) as private_file,
            self._room_for(private_file.lstat().st_size),
        ):
            return await self.put(str(private_file), b"")

    async def _take_output_file(self, path: str, task: Task) -> bytes:
        """Store an output file of a task, once the disk has room. Raises PeerError or OSError.

        The only quota that applies is the one that `--scratch` sets. Above it this raises
        RefusedError, and the worker then sends the file as a part of the task's result instead.
        """
        assert self.exchange is not None
        # `taking` moves the file out of the process's reach, and back if it isn't stored.
        with self.exchange.taking(path) as private_file:
            size = private_file.lstat().st_size
            if self.quota and self._stored_bytes + size > (self.quota.size or math.inf):
                raise RefusedError(
                    "the job has stored as much as --scratch allows: raise that limit with grid set"
                )
            # Update the estimate that `has_room` uses. A task is a pair of stage and index.
            self._file_bytes_by_task[task] = total = self._file_bytes_by_task.get(task, 0) + size
            self._max_file_bytes_by_stage[task[0]] = max(
                total, self._max_file_bytes_by_stage.get(task[0], 0)
            )
            while True:
                # The store copies the file, and other programs may take the space meanwhile.
                with suppress(StoreFull):
                    if self.store.can_spare(size, reserves=0.25):
                        guard = self.exchange.hostile
                        return await self.store.adopt_file(
                            private_file, durable=False, owner=self.owner, guard=guard
                        )
                self.files_waiting += 1
                try:
                    await trio.sleep(limits.HEARTBEAT_S)
                finally:
                    self.files_waiting -= 1

    async def take_piece(self, path: str) -> bytes:
        """Store a piece of a resumable program's snapshot. Raises PeerError, StoreFull or OSError.

        Like an output file, it is bounded only by `--scratch` and by the disk. It doesn't wait for
        room, and leaves the disk's reserve to the program.
        """
        assert self.exchange is not None
        with self.exchange.taking(path) as private_file:
            size = private_file.lstat().st_size
            if self.quota and self._stored_bytes + size > (self.quota.size or math.inf):
                raise NoRoomError("--scratch leaves no room for it: raise that limit with grid set")
            if not self.store.can_spare(size):
                raise NoRoomError("its disk has no room for one: free some space there")
            guard = self.exchange.hostile
            blob = await self.store.adopt_file(
                private_file, durable=False, owner=self.owner, guard=guard
            )
        self._count(blob)
        return blob

    def _count(self, blob: bytes) -> int:
        """Count a blob that a process has stored towards the job's quota, and return its size."""
        size = self.store.size(BlobId(blob)) or 0
        self._stored_bytes += size - self._sizes.get(blob, 0)
        self._sizes[blob] = size
        return size

    def has_room(self, stage: int, tasks: int) -> bool:
        """Return True if the disk can be expected to hold the files of this many tasks of a stage.

        A file takes twice its size while it is being stored. Only half of the reserve must stay
        free, so a machine that has filled up with copies for others can still run tasks. The disk
        is not checked until some task of the job has stored an output file here.
        """
        size = 2 * tasks * self._max_file_bytes_by_stage.get(stage, 0)
        return not self._max_file_bytes_by_stage or self.store.can_spare(size, reserves=0.5)

    async def _put(self, message: wire.Put, data: bytes, task: Task | None) -> bytes:
        """Store the data or the file of a request, and return the blob's name.

        The request carries one of four things:

        - An output file, if `file_of` is not -1. `file_of` is the index of the task that wrote it.
        - The file of a result, if `is_result` is set. The process keeps that file.
        - Any other file at `path`, which is taken away from the process.
        - The bytes `data`, if there is no `path`.
        """
        is_output_file = task is not None and message.file_of >= 0
        if task is not None and is_output_file:
            task = task[0], message.file_of
            blob = await self._take_output_file(message.path, task)
        else:
            # This reserves room only for `data`. Both ways to take a file reserve their own.
            with self._room_for(len(data)):
                take = self._take_result if message.is_result else self.take
                blob = await (take(message.path) if message.path else self.put("", data))
        size = self._count(blob)
        self.counts.add(blob, task)
        if task is not None:
            self.stored(task, blob, size, is_output_file)
        return blob

    async def _take_result(self, path: str) -> bytes:
        """Store the file in which a process got a task's result, and return the blob's name. The
        process keeps the file. Raises PeerError, StoreFull or OSError.
        """
        assert self.exchange is not None
        # The store takes a second hard link to the file. `shared` promises that the process only
        # reads its own link, so that the store need not copy the file for that reason.
        link = self.exchange.link(path)
        try:
            with self._room_for(link.lstat().st_size):
                guard = self.exchange.hostile
                return await self.store.adopt(link, owner=self.owner, guard=guard, shared=True)
        finally:
            link.unlink(missing_ok=True)

    @contextmanager
    def _room_for(self, size: int) -> Iterator[None]:
        """Reserve `size` bytes of the job's quota for a `with` block, or raise RefusedError."""
        if self.quota is not None:
            stored_bytes = self._stored_bytes
            # `room` is what is left of the job's share of the blob store.
            room = self.store.pins.room_bytes(self.owner, self.store.quota_bytes)
            allowed_bytes = min(self.quota.size or math.inf, stored_bytes + max(0, room))
            if stored_bytes + self._reserved_bytes + size > allowed_bytes:
                self._exceeded_quota = True
                remedy = (
                    "use grid set --scratch SIZE"
                    if allowed_bytes == self.quota.size
                    else "free some space and restart the peer"
                )
                limit = format_limit(int(allowed_bytes) >> 20 << 20)  # Round down to whole MiB.
                message = (
                    f"the job stored more than {limit} on {self.quota.machine}: "
                    "call grid.discard on data that it no longer needs, "
                    f"or {remedy} on that machine"
                )
                # If the limit comes from this disk and not from --scratch, another machine may do
                # better. `refusals` lists the messages that mean a full disk. If a failure quotes
                # one, `disk_health.blame_disk` blames this machine, and the work can move.
                if allowed_bytes != self.quota.size:
                    self.store.refusals.append(message)
                raise RefusedError(message)
        self._reserved_bytes += size
        try:
            yield
        finally:
            self._reserved_bytes -= size

    async def serve(
        self,
        post: Callable[[wire.ToChild], None],
        message: wire.Message,
        data: bytes,
        task: Task | None = None,
    ) -> None:
        """Answer one request from a process of the job by calling `post`.

        `task` is the task that the process is running, or None if the process is the driver.
        """
        assert isinstance(
            message,
            wire.Put | wire.Fetch | wire.OpenInput | wire.ListInputs | wire.CountSlots | wire.Files,
        )
        reply = wire.Reply(message.id)
        self._requests += 1
        try:
            if self._requests > REQUESTS_MAX:
                raise RefusedError(
                    f"the job has more than {REQUESTS_MAX} unanswered requests on one machine: "
                    "use fewer threads"
                )
            match message:
                case wire.Put(id_):
                    reply = wire.Reply(id_, text=(await self._put(message, data, task)).hex())
                # A sandboxed process asks for a link that gives a blob its original file name.
                case wire.Fetch(id_, ref, name=name) if name and self.links is not None:
                    reply = wire.Reply(id_, path=str(self.links.name(bytes.fromhex(ref), name)))
                case wire.Fetch(id_):
                    reply = wire.Reply(
                        id_, path=str(await self.expose(await self._stored_path(message, task)))
                    )
                case wire.OpenInput(id_, name):
                    reply = wire.Reply(id_, path=str(await self._input(name)))
                case wire.ListInputs(id_):
                    reply = wire.Reply(
                        id_, path=str(await self.expose(self.manifest)) if self.manifest else ""
                    )
                case wire.Files(id_) if self.files is not None:
                    # A task is using `grid://`. The script's own requests take another route, on
                    # which they are recorded, and so never set this flag.
                    self.exposure |= GRID_FILES
                    reply = wire.Reply(id_, text=await self.files(data))
                case wire.CountSlots(id_):
                    count, warning = await self._count_slots()
                    reply = wire.Reply(id_, text=str(count), warning=warning)
        # No error in a job's request may stop the peer, so every error is sent to the process.
        except Exception as error:
            cause = Cause.NO_ROOM if isinstance(error, StoreFull | NoRoomError) else Cause.ERROR
            reply = wire.Reply(message.id, error=f"{error}" or type(error).__name__, cause=cause)
            # `blame_disk` recognises a full disk by the texts in `refusals`. Input files are
            # written outside the store, so the store has not listed their errors itself.
            if isinstance(error, StoreFull):
                self.store.refusals.append(reply.error)
        finally:
            self._requests -= 1
        post(reply)

    async def _stored_path(self, request: wire.Fetch, task: Task | None) -> Path:
        """Return a file with the requested data. If no peer has the blob, call `recover` and try
        once more.
        """
        try:
            return await self._fetch(request)
        except BlobLostError as error:
            if not isinstance(error.__cause__, BlobUnavailable | BlobMissing):
                # The failure is local, for example a full disk, so recovering the blob would not
                # help.
                raise
        await self.recover(task, bytes.fromhex(request.ref))
        return await self._fetch(request)

    async def _fetch(self, request: wire.Fetch) -> Path:
        """Return the file of the whole blob, or a new file with only the requested range."""
        blob = BlobId(bytes.fromhex(request.ref))
        if blob in self.counts.freed and not request.holders and not self.store.has(blob):
            raise FileNotFoundError(
                f"blob {request.ref[:12]} was given to grid.discard: "
                "discard a blob only after its last use"
            )
        holders = [peer_from_hex(peer) for peer in request.holders[: limits.HOLDERS_MAX]]
        # `into` is the file that should receive a range of the blob, and is empty if the whole blob
        # is wanted. The whole blob also serves for a range if it is small, or is here anyway.
        wants_whole_blob = (
            not request.into or request.length == request.size or request.size <= CHUNK_BYTES
        )
        if wants_whole_blob or self._fetcher is None or await self.store.intact(blob):
            return await self.path(blob, request.size, holders)
        assert self.exchange is not None
        path = self.exchange.private_path()
        try:
            with self.lane.during(trace.DOWNLOAD, size=request.length):
                await self._fetcher.fetch_part(
                    blob, request.size, holders, request.offset, request.length, path, self._find
                )
        except BlobUnavailable as error:
            raise BlobLostError(error.describe(self._fetcher.name)) from error
        except OSError as error:
            raise BlobLostError(str(error)) from error
        # Move the finished file to where the process can read it.
        return self.exchange.give(path, request.into)

    def relay(
        self, token: int, frame: wire.Message, payload: Payload, **more: Any
    ) -> Callable[[], Awaitable[Relay]]:
        """Return a function that wraps `frame` in a `Relay`, a message from one peer to another.

        A frame is a message between a job's process and a peer. It needs forwarding if it goes to
        or comes from a task on another peer. `relayed` unwraps it there.

        The caller invokes the function when it is ready to send, so the payload is not read until
        then. A long payload is stored as a blob on this peer, and the receiver downloads it. `more`
        has the last fields of the `Relay`.
        """

        async def make() -> Relay:
            header = frames.encode(frame)[frames.PREFIX.size :]
            size = payloads.size_of(payload)
            content = payloads.read(payload)
            payloads.release(payload)
            if size <= limits.SEGMENT_INLINE_BYTES:
                return Relay(self.job, token, header, content, **more)
            return Relay(self.job, token, header, b"", await self.put("", content), size, **more)

        return make

    async def _input(self, name: str) -> Path:
        if self.inputs is None:
            raise FileNotFoundError(
                f"the job was submitted without input files: add {command('--file', name)}"
            )
        return await self.inputs.materialize(name)

    def release(self, needed: Container[bytes]) -> None:
        """Unpin all of the job's blobs that are not in `needed`.

        This is called after the job has saved a checkpoint, the state from which its script resumes
        after a failure. A checkpoint makes most earlier blobs unnecessary.
        """
        # `trim` unpins and deletes the other blobs in the store. `links.release` returns those that
        # still have links under their original file names, which `delete` removes.
        self.store.trim(self.owner, needed)
        self.delete(self.links.release(needed) if self.links is not None else ())
        self.fetched = [blob for blob in self.fetched if blob in needed]
        self.counts.trim(needed)
        self._stored_bytes -= sum(
            self._sizes.pop(blob) for blob in list(self._sizes) if blob not in needed
        )
        # The job's processes also make links to blobs themselves, in folders in the exchange.
        # `delete` removes those folders.
        matches = map(_NAMES.fullmatch, self.exchange.names() if self.exchange is not None else ())
        self.delete(
            [blob for match in matches if match and (blob := bytes.fromhex(match[1])) not in needed]
        )

    def discard(self, message: wire.Discard) -> None:
        """Handle a call of `grid.discard`, and delete the blobs that the job no longer uses."""
        blobs = map(bytes.fromhex, message.blobs)
        if freed := {
            blob: tasks for blob in blobs if (tasks := self.counts.discard(blob)) is not None
        }:
            # `freed` has the blobs whose last reference is gone, with the tasks that stored each.
            # The callback `discarded` returns those that are safe to delete.
            for blob in self.discarded(freed):
                del freed[blob]
                self.delete([blob])
            # The rest are still needed for another purpose. Take them off `counts.freed`, the
            # record by which `_fetch` refuses a discarded blob.
            for blob in freed:
                self.counts.freed.pop(blob, None)

    def delete(self, blobs: Iterable[bytes]) -> None:
        """Unpin these blobs, and delete each from this peer's store unless it is also pinned for
        another job or purpose.
        """
        for blob in map(BlobId, blobs):
            if self.exchange is not None:
                self.exchange.remove_folder(blob.hex() + wire.NAMES_SUFFIX)
            self._stored_bytes -= self._sizes.pop(blob, 0)
            self.store.unpin(self.owner, blob)
            self.store.discard(blob)
            if self.links is not None:
                self.links.end(blob)

    def close(self) -> None:
        """Release all of the job's blobs, because the job has ended on this peer.

        The blobs normally stay in the store until they are evicted. If the job has exceeded its
        quota, they are deleted as soon as their last pin is dropped.
        """
        self.is_closed = True
        if self._exceeded_quota:
            self.store.pins.doom(self.owner)
        self.store.unpin(self.owner)
