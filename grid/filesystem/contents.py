"""Writes and reads the contents of `grid://` files on behalf of this machine's processes.

`grid://` is the grid's shared file system. A file's content is a blob. Several peers, called its
holders, keep a copy. The catalogue, a replicated table, maps paths to blobs and lists their
holders. This module runs in the peer, and is called by `service.py`.

- A write first stores the copies, and only then adds the path to the catalogue. At least one copy
  must be on another machine's disk, unless no other machine that stores files is reachable.
- A read returns only bytes that were verified against the blob's hash, whether they come from this
  peer or from another.
"""

from __future__ import annotations

import errno
import itertools
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from dht.core.bounded import BoundedTable
from dht.core.identity import PeerId
from dht.core.membership import Membership
from grid.filesystem import views
from grid.filesystem.events import Content, Outcome, Part, Write, WritePacked
from grid.filesystem.holdings import LEASE_S, TRUST_S
from grid.filesystem.messages import Check
from grid.filesystem.node import FileNode
from grid.filesystem.peers import ANSWER_S, NoAnswer, each
from grid.filesystem.plan import COPIES, PlacementPlan
from grid.filesystem.repair import hold
from grid.replication.replica import boot_time_s
from grid.storage.blobs.blob import CHUNK_BYTES, BlobId, BlobUnavailable
from grid.storage.blobs.transfer import READ_S_PER_BYTE

CACHED_MAX: Final = 4_096
"""We remember the time of the last verification for at most this many cached blobs."""
NO_ROOM: Final = (
    "there is no room for the file's copies: see grid fsck, then remove files or add storage: "
    "grid set --storage SIZE"
)
UNAVAILABLE: Final = (
    "no reachable machine has a good copy of this file, or the file has just been removed. "
)
TRY_AGAIN: Final = "Try again. If it fails again, type: grid doctor"


class Contents:
    """Performs the reads and writes that one peer's processes request."""

    def __init__(self, node: FileNode, membership: Membership) -> None:
        self._membership = membership
        self._node = node
        self._store = node.fetcher.store
        self._numbers = itertools.count()
        self._last_checks = BoundedTable[BlobId, tuple[int, float]](CACHED_MAX)
        """Each cached blob's ctime and `boot_time_s() // TRUST_S` at its last verification."""

    async def write(
        self,
        files: Sequence[tuple[str, Path]],
        parts: Mapping[str, Part] | None,
        overwrite: bool,
        job: bytes,
    ) -> tuple[Outcome, int]:
        """Store local files in `grid://`. Either all of them get their paths or none does.

        Each item of `files` is a path in `grid://` and the local file to move there. If the path is
        in `parts`, the local file is a pack (many small files joined together), which other items
        may name too.

        `job` is the id of the writing job, or b"" for this machine's user. Return the catalogue's
        outcome and the smallest number of copies that any of the files has. Raises OSError,
        StoreFull or ValueError.
        """
        node = self._node
        store = self._store
        pin_owner = f"write:{next(self._numbers)}"
        await node.catalogue.ensure()
        contents: dict[BlobId, Content] = {}
        blobs = {}
        outcome = None
        try:
            # Move each local file into the store, pinned until the write ends. `guard` copies it
            # instead, because a job's process may still have it open and could change it.
            for source in dict.fromkeys(source for _, source in files):
                blob = blobs[source] = await store.adopt(source, owner=pin_owner, guard=bool(job))
                contents[blob] = Content(blob, store.size(blob) or 0)
            path_blobs = [(path, blobs[source]) for path, source in files]
            began_s = boot_time_s()
            await self._copy(contents, path_blobs)
            # Only views that the user writes are signed, so that a job cannot forge one.
            signatures = [
                (path, views.sign(path, blob, self._membership))
                for path, blob in path_blobs
                if not job and views.is_view(path)
            ]
            fields = (
                tuple(path_blobs),
                tuple(contents.values()),
                time.time(),
                overwrite,
                tuple(signatures),
            )
            write = Write(*fields) if parts is None else WritePacked(*fields, dict(parts))
            outcome = await node.catalogue.commit(write, job)
            # A holder promises to keep a requested copy for `LEASE_S`. After that, the holder may
            # mistake the copy for the remains of a deleted file with the same content, and delete
            # the copy. A slow write may have outlasted the promise, so we request the copies again.
            if not outcome.errno and boot_time_s() - began_s > LEASE_S / 2:
                await self._copy(contents, path_blobs)
            return outcome, min((len(each.holders) for each in contents.values()), default=0)
        finally:
            # Delete the local blobs from which the holders have fetched. `discard` spares a blob
            # that something else has pinned, as when this peer is a holder itself.
            store.unpin(pin_owner)
            for blob in contents:
                store.discard(blob)
            if outcome is None and contents:
                node.supervisor.start_soon(self._abandon, tuple(contents.values()), job)

    async def _abandon(self, contents: tuple[Content, ...], job: bytes) -> None:
        """Arrange for the copies of a failed write to be deleted.

        The copies are recorded in the catalogue without a path, which marks them as garbage.
        """
        with suppress(OSError):
            await self._node.catalogue.commit(Write((), contents, 0.0), job)

    async def _copy(self, contents: dict[BlobId, Content], named: list[tuple[str, BlobId]]) -> None:
        """Have peers store copies of the blobs, and record the holders in `contents`.

        This works in rounds. Each round plans the copies that every blob still needs to reach
        `COPIES`, and requests them in parallel. No peer is asked twice for the same blob, so the
        rounds end when each blob has enough copies or no candidates are left. If `contents` has
        holders from an earlier call, the first round asks those.

        `named` pairs each path with its blob. Raises OSError if a file got no copy on another
        machine. If no other connected machine stores files, a copy on this machine is enough.
        """
        peers = self._node.peers
        plan = PlacementPlan(statuses := await peers.recent())
        # A holder from a previous call counts again only once it has confirmed its copy. `kept`
        # leaves out those that are unreachable, are leaving or offer no storage.
        previous_holders = {blob: plan.kept(content) for blob, content in contents.items()}
        contents |= {blob: Content(blob, content.size) for blob, content in contents.items()}
        tried_peers: dict[BlobId, list[PeerId]] = {blob: [] for blob in contents}
        failed_peers: dict[PeerId, None] = {}

        async def send(peer: PeerId) -> None:
            try:
                stored_blobs = await hold(peers, peer, plan.fetch[peer])
            except NoAnswer:
                failed_peers[peer] = None
                return
            for blob in stored_blobs:
                contents[blob] = Content(blob, contents[blob].size, (*contents[blob].holders, peer))

        while True:
            for blob, content in contents.items():
                for peer in (
                    previous_holders.pop(blob, None)
                    or plan.targets(content, tried_peers[blob])[: COPIES - len(content.holders)]
                ):
                    tried_peers[blob].append(peer)
                    # This fills `plan.fetch[peer]`, and names this peer as the source.
                    plan.add(peer, Content(blob, content.size, (peers.me,)))
            if not plan.fetch:
                break
            await each(plan.fetch, send)
            plan.fetch.clear()
        # `mesh.hello` is None unless there is a connection to the peer, which excludes ourselves.
        is_only_store = not any(
            status.stores and peers.mesh.hello(peer) for peer, status in statuses.items()
        )
        for path, blob in named:
            if not any(is_only_store or peer != peers.me for peer in contents[blob].holders):
                raise self._no_copy_error(path, [peer for peer in failed_peers if peer != peers.me])

    def _no_copy_error(self, path: str, failed: list[PeerId]) -> OSError:
        """Return the error for a file that no other machine took. The peers in `failed` had room
        for it, but the transfer to them failed.
        """
        peers = self._node.peers
        if failed:
            text = f"the file could not be sent to {peers.names(failed)}. "
            return OSError(errno.EHOSTUNREACH, text + peers.explain(TRY_AGAIN, failed), path)
        if peers.cut_off():
            text = "the other machines within reach are full, and "
            return OSError(errno.EHOSTUNREACH, text + peers.explain(TRY_AGAIN), path)
        return OSError(errno.ENOSPC, NO_ROOM, path)

    async def read(
        self, blob: BlobId, size: int, offset: int, length: int, into: Path | None
    ) -> Path:
        """Return the path of a file that contains either the whole blob or the requested range.

        A large blob may be missing from this peer. If `into` is given, only the range is then
        downloaded. The range is written to `into`, and that path is returned. Raises OSError or
        StoreFull.
        """
        node = self._node
        node.holdings.pin_for_reader(blob)
        node.cache.touch(blob)
        # If this peer is a holder and its copy is damaged, this removes the blob from the store.
        await node.scrubber.check(blob)
        if (path := await self._verified_path(blob)) is not None:
            return path
        holders = await node.catalogue.holders(blob)
        with suppress(BlobUnavailable):
            return await self._fetch(blob, size, offset, length, into, holders)
        # All listed copies may be damaged, or the list of holders may be out of date. We ask every
        # peer to repair its copy, and then try them all.
        everybody = list(await node.peers.survey())
        await each(
            everybody,
            lambda peer: node.peers.ask(peer, Check(blob), None, ANSWER_S + size * READ_S_PER_BYTE),
        )
        with suppress(BlobUnavailable):
            return await self._store.path(blob) or await self._fetch(
                blob, size, offset, length, into, everybody
            )
        advice = "Start any machine that is off. To count the unreadable files, type: grid fsck"
        raise OSError(errno.EIO, UNAVAILABLE + node.peers.explain(advice, holders))

    def relinked(self, name: bytes, before_ns: int, after_ns: int) -> None:
        """Record that a blob's ctime has changed only because this peer added or removed a hard
        link.

        A changed ctime would otherwise cause the file to be hashed again.
        """
        blob = BlobId(name)
        # `holdings.copies` has the blobs of which this peer is a holder. A copy's `stamp` is its
        # ctime at its last verification. `_last_checks` does the same for merely cached blobs.
        if (copy := self._node.holdings.copies.get(blob)) is not None and copy.stamp == before_ns:
            copy.stamp = after_ns
        if (last_check := self._last_checks.get(blob)) is not None and last_check[0] == before_ns:
            self._last_checks[blob] = after_ns, last_check[1]

    async def _verified_path(self, blob: BlobId) -> Path | None:
        """Return the path of the blob in this peer's store, or None if it is absent or damaged.

        This peer may have a cached copy without being one of the blob's holders. Such a copy is
        hashed again whenever its ctime has changed, and at least once every `TRUST_S` seconds.
        """
        path = await self._store.path(blob)
        if path is None or blob in self._node.holdings.copies:
            return path
        this_check = path.stat().st_ctime_ns, boot_time_s() // TRUST_S
        if self._last_checks.pop(blob, None) != this_check and not await self._store.intact(
            blob, again=True
        ):
            return None
        self._last_checks[blob] = this_check
        return path

    async def _fetch(
        self,
        blob: BlobId,
        size: int,
        offset: int,
        length: int,
        into: Path | None,
        holders: list[PeerId],
    ) -> Path:
        fetcher = self._node.fetcher
        skipped = {self._node.peers.me, *self._node.peers.members.cut_off()}
        holders = [peer for peer in holders if peer not in skipped]
        if into is None or size <= CHUNK_BYTES:
            path = await fetcher.fetch(blob, size, holders)
            # A long download outlasts the protection that the blob got when the read began.
            self._node.holdings.pin_for_reader(blob)
            self._node.wake()
            self._node.cache.add(blob)
            return path
        await fetcher.fetch_part(blob, size, holders, offset, length, into)
        return into
