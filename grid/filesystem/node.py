"""Assembles the parts of the shared file system on one peer, and answers other peers' requests.

The file system consists of the catalogue, which lists the files, and of copies of the files'
contents. A few peers replicate the catalogue in a Raft group. Every peer has one `FileNode`, which
checks each request's permission and passes the request to the responsible part. The requests are
defined in `messages.py`, which is imported as `asked`:

    Survey                      this peer's status (`_status`)
    Found, Enlist               create the catalogue, or join its Raft group (`Group`)
    Commit, Query               change or read the catalogue (`_commit`, `_query`)
    Hold, Release, Inventory    store, delete or list copies (`Holdings`)
    Check, Chunk                find and repair damaged copies (`Scrubber`)

If a network split leaves a side without most of the replicas, that side continues with a
*provisional* catalogue of its own. When the network heals, one catalogue is sent to the other's
leader in `Merge` operations. The group is *united* once no such merge is outstanding.

A grid that never uses files should pay nothing for them. The node therefore starts asleep, with no
background tasks and no folder. It wakes when the catalogue's leader contacts it, when it is asked
to store a copy, when it downloads a file, or when it creates the catalogue. From then on, its
folder is evidence that this grid has files, even while all replicas of the catalogue are
unreachable.
"""

from __future__ import annotations

import logging
import random
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

import trio
from msgspec.structs import replace

from dht.core.callbacks import Entropy
from dht.core.codec import decode
from dht.core.identity import PeerId
from dht.supervision import Supervisor
from grid.filesystem import access, answers, repair
from grid.filesystem import messages as asked
from grid.filesystem.catalogue import CONFLICTS, covers
from grid.filesystem.client import CatalogueClient, GrantsOf
from grid.filesystem.events import Errno, Event, Merge, Outcome
from grid.filesystem.group import CHANGING_S, Group
from grid.filesystem.holdings import Holdings
from grid.filesystem.last_replicas import LastReplicas
from grid.filesystem.peers import NoAnswer, Peers
from grid.filesystem.scrub import Scrubber
from grid.protocol import codec, messages
from grid.replication.replica import boot_time_s
from grid.storage.blobs.blob import BlobId
from grid.storage.blobs.disk import Disk, sync_folder
from grid.storage.blobs.fetch import Fetcher
from grid.storage.read_cache import ReadCache

SETTLE_S: Final = 15.0
"""The maximum time for which the leader delays a request while the catalogue's group is changing.

A new group starts with only the peer that founded it. A write waits until the newer members have
caught up, so that it survives the loss of the founder.

After a network split, reads and writes also wait until the other side's catalogue has been merged.
Otherwise the other side's files would appear to be missing.
"""
TIDY_S: Final = 10.0
"""The interval between cleanups. A reader has at least this long to open the file that it got."""
log = logging.getLogger(__name__)


class FileNode:
    """The parts of the file system on one peer.

    `group` runs this peer's replica of the catalogue, if it has one. `catalogue` is the client that
    sends this peer's own requests to the leader.

    A peer without the right to submit jobs may still change files for a job. `grants` returns this
    peer's proof that it works for a job, and `works_for` checks another peer's proof. A peer that
    `is_borrowed` will leave at a set time, which makes it the last choice for copies.
    """

    def __init__(
        self,
        folder: Path,
        peers: Peers,
        fetcher: Fetcher,
        quota_bytes: int | None,
        works_for: access.WorksFor,
        journal_disk: Disk,
        rng: random.Random,
        entropy: Entropy,
        supervisor: Supervisor,
        *,
        grants: GrantsOf = lambda job: (),
        is_borrowed: bool = False,
    ) -> None:
        self.peers = peers
        self.fetcher = fetcher
        self.supervisor = supervisor
        self.awake = False
        self.leaving = False
        """Set by `service.py` when this peer begins to leave the grid, and told to other peers."""
        self.is_borrowed = is_borrowed
        self.group = Group(folder, peers, self._post, journal_disk, rng, entropy, supervisor)
        self.catalogue = CatalogueClient(peers, self.group, grants)
        self.holdings = Holdings(folder, fetcher, peers.me, quota_bytes, rng)
        self.cache = ReadCache(folder / "cached", fetcher.store, self.holdings.quota_bytes)
        self.scrubber = Scrubber(self.holdings, peers, self.catalogue)
        self._access = access.FileAccess(peers, self.group, self.catalogue, works_for)
        self._last_replicas = LastReplicas(self.group.home, folder / "keepers", journal_disk)
        self._listings = answers.Listings(rng)
        # Requests that this peer sends to itself come here directly, without the network.
        peers.answer = self._answer

    async def start(self) -> None:
        """Load the data that an earlier run left on disk, if there is any. Raises OSError."""
        if self.holdings.folder.exists():
            await self.group.load()
            self.wake()

    def wake(self) -> None:
        """Create the folder and start the background tasks, unless that has been done."""
        if self.awake:
            return
        folder = self.holdings.folder
        # These are the subfolders of `Holdings`.
        for name in ("held", "sums", "tmp"):
            (folder / name).mkdir(parents=True, exist_ok=True)
        # The folder and its parent may both be new. A new name survives a power cut only if the
        # folder that holds it is flushed, so go up two levels.
        for each in (folder, *folder.parents[:2]):
            sync_folder(self.fetcher.store.disk, each)
        self.awake = True
        # `keep` runs a background task, and restarts it if it raises.
        self.supervisor.keep(self.group.run)
        self.supervisor.keep(self.scrubber.run)
        self.supervisor.keep(repair.run, self.group, self.peers)
        self.supervisor.keep(self._tidy)

    async def _tidy(self) -> None:
        while True:
            await trio.sleep(TIDY_S)
            self.holdings.tidy()
            await self.cache.trim(self.holdings.copies)

    def _post(self, peer: PeerId, mail: messages.Mail, urgent: bool) -> None:
        # `post` only uses a connection that is already open. The regular status requests to all
        # peers keep those connections open.
        self.peers.mesh.post(peer, messages.encode(mail), urgent)

    async def request(self, peer: PeerId, message: messages.Files) -> messages.Files:
        """Answer a request from another peer. Raises NoAnswer or CodecError."""
        # This decoder rejects strings that are not valid UTF-8. Such a string must not reach the
        # catalogue's log, because the replicas could not decode it.
        request: asked.Request = decode(message.data, asked.Request)  # type: ignore[arg-type]
        return messages.Files(codec.encode(await self._answer(peer, request)))

    async def _answer(self, peer: PeerId, request: asked.Request) -> Any:
        if not await self._access.allows(peer, request):
            if isinstance(request, asked.Commit):
                return Outcome(Errno.EACCES)
            raise NoAnswer("the requesting peer's role doesn't allow this request")
        try:
            match request:
                case asked.Survey(standing, founding):
                    return await self._status(peer, standing, founding=founding)
                case asked.Found(anyway):
                    # `anyway` creates a catalogue even if the grid once had one, as long as no
                    # reachable peer has a replica. The result says if this peer now has one.
                    if await self.group.found(anyway):
                        self.wake()
                case asked.Enlist(history, term):
                    self.wake()
                    # `history` names the Raft group to join, and `term` is its leader's term.
                    return await self.group.enlist(history, term)
                case asked.Commit():
                    return await self._commit(peer, request.event)
                case asked.Query():
                    return await self._query(peer, request)
                case asked.Hold(contents):
                    self.wake()
                    # With `strict`, a failed download raises NoAnswer. Merely leaving the blob out
                    # of the answer would make the sender blame this peer's disk.
                    return await self.holdings.hold(contents, strict=True)
                case asked.Release(blobs, at_s):
                    # The leader decided from our status of the time `at_s`, so copies that were
                    # requested since then stay.
                    await self.holdings.release(blobs, at_s)
                case asked.Inventory(after):
                    return self.holdings.inventory(after)
                case asked.Check(blob) if blob is not None:
                    # With 0, the copy is hashed however recently it was verified.
                    await self.scrubber.check(blob, 0)
                    await self.scrubber.repair(blob)
                # A check without a blob covers all copies. A sleeping node has none.
                case asked.Check() if self.awake:
                    self.scrubber.check_all()
                case asked.Chunk(blob, index):
                    return await self.scrubber.chunk(blob, index)
        except OSError as error:
            raise NoAnswer(f"the peer's disk failed: {error}") from error
        return None

    async def _status(
        self, peer: PeerId, standing: asked.Standing | None, *, founding: bool = False
    ) -> asked.Status:
        """Return this peer's status to `peer`.

        `standing` is given if `peer` claims to lead the catalogue, and describes its Raft group. A
        survey thus also tells every peer who leads. `founding` means that `peer` is about to create
        the catalogue.
        """
        if standing is not None:
            self.wake()
            self.group.hear(standing)
            # The leader of a provisional catalogue (one that split off without a majority) doesn't
            # displace a known leader.
            if self.catalogue.leader != peer and (
                self.catalogue.leader is None or not standing.provisional
            ):
                # We believe a claim to lead only from a peer with the submit role (the right to
                # submit jobs). If any other peer claims to lead, we forget who the leader is.
                # `CatalogueClient` then asks the other peers.
                self.catalogue.leader = peer if self.peers.may_submit(peer) else None
            # Remember who holds the catalogue. A provisional one may become permanent only if
            # enough of those peers confirm that the original is out of use.
            await self._last_replicas.hear(standing)
        holdings = self.holdings
        replica = self.group.replica
        return asked.Status(
            replica.standing if replica is not None else None,
            # This is `knows_files`. True keeps `peer` from creating a second catalogue.
            self.awake or self.group.expects_other_founder(peer, founding=founding),
            self.leaving,
            holdings.used_bytes,
            holdings.quota_bytes,
            len(holdings.damaged),
            self.scrubber.checking,
            # The next three are a number that changes with the set of copies, the `at_s` that a
            # `Release` quotes, and the replicas of the catalogue as this peer last knew them.
            holdings.version,
            boot_time_s(),
            self._last_replicas.last,
            len(self.peers.mesh.connected()),
            self.is_borrowed,
            self.cache.used_bytes,
            self.cache.limit_bytes,
        )

    async def _commit(self, peer: PeerId, event: Event) -> Outcome:
        """Apply a change from `peer` as the leader, after the wait that `SETTLE_S` describes.

        Raises NoAnswer if this peer doesn't lead the catalogue.
        """
        replica = self.group.replica
        operation = event.operation
        if replica is None:
            raise NoAnswer("this peer does not keep the catalogue")
        await self._settle(
            # `complete` means that the group needs no more voters, and `united` that no other
            # catalogue is left to merge. A merge must not wait for itself.
            lambda: replica.complete and (replica.united or isinstance(operation, Merge))
        )
        if isinstance(operation, Merge):
            # `source` is the sender's role, which limits what the merge may change. The leader
            # fills it in, because the sender could claim any role.
            event = Event(event.id, replace(operation, source=self._access.source(peer, replica)))
        try:
            outcome = await replica.commit(event)
        except ValueError:
            return Outcome(Errno.E2BIG)
        if isinstance(operation, Merge) and outcome.files:
            log.warning(
                "%s changed files during a network split. "
                "To check the conflicting versions that were kept, type: grid ls grid://%s",
                self.peers.members.name(peer),
                CONFLICTS,
            )
        return outcome

    async def _settle(self, ready: Callable[[], bool]) -> None:
        """Wait up to `SETTLE_S` until `ready` returns True, or until this peer stops leading."""
        replica = self.group.replica
        with trio.move_on_after(SETTLE_S):
            while replica is not None and replica.has_lease() and not ready():
                self.group.wake()
                await trio.sleep(CHANGING_S)

    async def _query(self, peer: PeerId, query: asked.Query) -> Any:
        """Answer a read of the catalogue. Raises NoAnswer if this peer may not answer it.

        Normally only the leader answers. If `query.stale` says that an outdated answer will do, any
        replica answers, once it has applied some of the log.
        """
        # `Count` asks for the file system's health, which is computed from all peers' statuses.
        statuses = await self.peers.survey() if isinstance(query, asked.Count) else {}
        replica = self.group.replica
        await self._settle(
            # A merging peer sends `Seen`, so that query must not wait for the merge.
            lambda: replica is None or replica.united or isinstance(query, asked.Seen)
        )
        if replica is None or not replica.applied or not (query.stale or replica.has_lease()):
            raise NoAnswer("this peer does not lead the catalogue")
        # A follower answers from its whole log (`latest`), including uncommitted entries.
        state = replica.state if replica.has_lease() else replica.latest()
        # The answer is flagged as possibly outdated if it comes from a follower, or if the
        # catalogue has split off without a majority. `awaited` then lists its old voters.
        stale = bool(state.awaited) or not replica.has_lease()
        match query:
            case asked.List():
                return self._listings.page(state, query, stale)
            case asked.Locate():
                return state.contents.get(BlobId(query.blob))
            case asked.Seen():
                # Say whether this catalogue includes certain log entries. `dots` identify those
                # entries, and `clock` summarizes the entries that `state` includes.
                return covers(state.clock, query.dots)
            case asked.Count():
                # `cut_off` lists the peers that the sender can't reach.
                return answers.health(state, statuses, peer, stale, frozenset(query.cut_off))
