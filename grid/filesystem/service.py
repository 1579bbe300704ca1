"""Gives this machine's commands and jobs access to `grid://`, the grid's shared file system.

The service runs in the peer, and `grid.ipc.file_requests` defines the requests. File data is passed
through a staging folder, which the requesting process shares with the peer. A request cannot name a
local file outside that folder. A failure is returned as the arguments of an OSError, which the
requesting process raises.

The contents of files are blobs, of which several peers keep copies. Their names are in the
*catalogue*, a table that a few peers replicate in a Raft group. `FileNode` is this peer's part of
both: `node.catalogue` queries and changes the catalogue, `node.holdings` has this peer's copies,
and `node.peers.survey()` asks all reachable peers for their status.

When this machine leaves the grid, the service also waits until other peers have taken over the
machine's files.
"""

from __future__ import annotations

import errno
import json
import math
import os
from contextlib import ExitStack, suppress
from typing import Any, Final

import msgspec
import trio

from dht.core.callbacks import SendNote
from dht.core.identity import PeerId
from dht.core.membership import Membership
from grid.filesystem import views
from grid.filesystem.client import IF_LOST
from grid.filesystem.contents import Contents
from grid.filesystem.events import Confirmed, Errno, Operation, Outcome, Remove, Rename
from grid.filesystem.messages import Check, Count, Health, List, Page, Row, peers_of
from grid.filesystem.node import FileNode
from grid.filesystem.peers import each
from grid.ipc import file_requests
from grid.ipc.answers.files import CutOff, FileReport, Store
from grid.ipc.control_client import ControlError
from grid.storage.blobs.blob import StoreFull, blob_id_from_hex
from grid.storage.exchange import Exchange

POLL_S: Final = 0.25
QUIET_S: Final = 5.0
"""A handover of the catalogue is mentioned only once it has taken this long."""
STALLED_S: Final = 30.0
"""A leaving peer waits for other peers to copy its files. It gives up after this long without
progress.
"""
REASONS: Final = {
    errno.EACCES: (
        "this machine's membership doesn't let it change files: "
        "join with an invite made by: grid invite --role member"
    ),
    errno.ENFILE: (
        "the list of files in grid:// is full: remove some files, "
        "or store small ones a whole folder at a time with grid put, which packs them"
    ),
}
"""The texts that replace `os.strerror` for these error numbers."""


class FileService:
    """Answers local requests about `grid://`.

    The function `name` returns a peer's machine name, which is used in reports.
    """

    def __init__(self, node: FileNode, membership: Membership) -> None:
        self.node = node
        self._contents = Contents(node, membership)
        self._grid = membership.grid
        self.relinked = self._contents.relinked
        """Call this after changing a blob's hard links, so that the blob isn't hashed again."""

    async def answer(self, job: bytes, staging: Exchange, request: bytes) -> str:
        """Perform an encoded request, and return the answer as a JSON object.

        The object has either the key "result", or the key "error" with the arguments of an OSError.
        `job` is the id of the requesting job, or b"" for a command of this machine's user.
        """
        try:
            return json.dumps(
                {"result": await self._do(job, staging, file_requests.decoder.decode(request))}
            )
        except OSError as error:
            return json.dumps(
                {
                    "error": (
                        error.errno or errno.EIO,
                        error.strerror or str(error),
                        str(error.filename or ""),
                    )
                }
            )
        except (StoreFull, ValueError) as error:
            return json.dumps(
                {
                    "error": (
                        errno.ENOSPC if isinstance(error, StoreFull) else errno.EINVAL,
                        str(error),
                        "",
                    )
                }
            )

    async def _do(self, job: bytes, staging: Exchange, request: file_requests.Request) -> Any:
        """Perform a request, and return the answer that its class in `file_requests` describes.

        The requesting process can change the staging folder at any time. The peer therefore works
        on files in a private folder: `staging.taking` moves a file there, and `staging.give` moves
        one out to the process.
        """
        match request:
            case file_requests.List(path, depth, cursor):
                # `stale=False` asks for the leader's answer. `ask` returns None if no reachable
                # peer knows of a catalogue. The listing is then empty, and is marked as possibly
                # out of date (`stale`) if too few members answered to be sure.
                page = await self.node.catalogue.ask(
                    List(stale=False, path=path, depth=depth, cursor=bytes.fromhex(cursor)), Page
                ) or Page(stale=not self.node.catalogue.is_conclusive)
                reachable_peers = self.node.peers.reachable()
                return (
                    [_row(row, reachable_peers, path, self._grid) for row in page.rows],
                    page.cursor.hex(),
                    page.stale,
                )
            case file_requests.Read(blob, size, offset, length, into):
                # `read` either downloads just the range to `range_path`, or returns the path of the
                # whole blob. Only the former is moved to the process.
                range_path = staging.private_path() if into else None
                data_path = await self._contents.read(
                    blob_id_from_hex(blob), size, offset, length, range_path
                )
                return str(staging.give(data_path, into) if data_path == range_path else data_path)
            case file_requests.Write(files, overwrite):
                self._check_role(job)
                # `files` pairs each path in grid:// with the name of a staged file. Small files may
                # share one staged file, a *pack*, and `parts` then gives their places in it.
                parts = request.parts if isinstance(request, file_requests.WritePacked) else None
                with ExitStack() as stack:
                    # A pack is named several times, but must be taken only once.
                    names = dict.fromkeys(name for _, name in files)
                    staged_paths = {
                        name: stack.enter_context(staging.taking(name)) for name in names
                    }
                    outcome, copies = await self._contents.write(
                        [(path, staged_paths[name]) for path, name in files], parts, overwrite, job
                    )
                self._check(outcome)
                return copies
            case file_requests.Remove(paths, recursive):
                return await self._commit(Remove(paths, recursive), job)
            case file_requests.Rename():
                return await self._commit(Rename(*msgspec.structs.astuple(request)), job)
            case file_requests.Check(scrub, accept_loss, create):
                # Only this machine's user may force the creation of a catalogue. A job may not.
                if (accept_loss or create) and not job:
                    await self._go_on_without_others(accept_loss)
                return msgspec.to_builtins(await self._report(scrub))
            case file_requests.Unreachable():
                return msgspec.to_builtins(self._unreachable())

    async def _go_on_without_others(self, accept_loss: bool) -> None:
        """Handle `grid fsck --create` and `--accept-loss`.

        Create the catalogue (the replicated table of file names) even if few members answer. With
        `accept_loss`, also give up any catalogue that the absent members have. Raises OSError if a
        member is known to be running but can't be reached.
        """
        peers = self.node.peers
        self._check_role(b"")  # The job id b"" stands for this machine's user.
        # Find out afresh which members are *cut off*: they are running, but can't be reached.
        await peers.members.test()
        if peers.cut_off():
            raise OSError(
                errno.EHOSTUNREACH,
                f"nothing was changed, because {peers.explain('')}",
            )
        await self.node.catalogue.ensure(accept_loss, few=True)
        if accept_loss:
            # A catalogue that split off without a majority now stops waiting for its old voters.
            await self._commit(Confirmed(), b"")

    def _unreachable(self) -> list[CutOff]:
        """Return the members that are running but can't be reached, each with the reason."""
        peers = self.node.peers
        rows = [
            CutOff(peer.hex(), peers.members.name(peer), why)
            for peer, why in peers.cut_off().items()
        ]
        return sorted(rows, key=lambda row: row.name)

    def _check(self, outcome: Outcome) -> int:
        """Return the number of files that an operation affected, or raise OSError if it failed."""
        if not outcome.errno:
            return outcome.files
        # An outcome has Linux's error number, which may differ from this system's.
        local: dict[int, int] = {code: getattr(errno, code.name) for code in Errno}
        number = local.get(outcome.errno, outcome.errno)
        text = REASONS.get(number) or os.strerror(number)
        if number == errno.EAGAIN:
            # The catalogue split off without a majority, so it can't promise that a name is free.
            # `explain` names the absent machines, and advises `IF_LOST` unless one is running.
            text = "an unreachable machine may have a file of this name. "
            text += self.node.peers.explain(IF_LOST)
        raise OSError(number, text, outcome.path)

    def _check_role(self, job: bytes) -> None:
        """Raise OSError if this machine's user may not change files. The leader checks jobs."""
        if not job and not self.node.peers.may_submit(self.node.peers.me):
            self._check(Outcome(Errno.EACCES))

    async def _commit(self, operation: Operation, job: bytes) -> int:
        return self._check(await self.node.catalogue.commit(operation, job))

    async def _health(self) -> Health:
        catalogue = self.node.catalogue
        count = Count(cut_off=tuple(self.node.peers.cut_off()))
        return await catalogue.ask(count, Health) or Health(stale=not catalogue.is_conclusive)

    async def _report(self, scrub: bool) -> FileReport:
        """Return the report for `grid fsck`. If `scrub` is true, first have all peers verify their
        copies.
        """
        peers = self.node.peers
        if scrub:
            await each(await peers.survey(), lambda peer: peers.ask(peer, Check()))
            while any(status.checking for status in (await peers.survey()).values()):  # noqa: ASYNC110
                await trio.sleep(POLL_S)
        statuses = await peers.survey()
        rows = [
            Store(
                id=peer.hex(),
                name=peers.members.name(peer),
                # Only a replica of the catalogue has a `standing`, its view of the Raft group.
                keeps_names=status.standing is not None,
                used_bytes=status.used_bytes,
                quota_bytes=status.quota_bytes,
                damaged=status.damaged,
                cache_bytes=status.cache_bytes,
                cache_limit_bytes=status.cache_limit_bytes,
            )
            for peer, status in statuses.items()
        ]
        absent = (peer for peer in peers.members.all() if peer not in statuses)
        return FileReport(
            **msgspec.structs.asdict(await self._health()),
            peers=sorted(rows, key=lambda row: row.name),
            absent=sorted(map(peers.members.name, absent)),
            unreachable=self._unreachable(),
        )

    async def leave(self, note: SendNote, strict: bool) -> None:
        """Hand this peer's part of the file system over to other peers, and wait until that is
        done.

        Other peers take over the files that only this peer has, and replace this peer in the Raft
        group that stores the file names. Progress messages are passed to `note`. If some files
        still exist only on this peer and `strict` is true, raise ControlError and stay in the file
        system.
        """
        node = self.node
        # A node sleeps until this peer first takes part in the file system, so it holds nothing.
        if not node.awake:
            return
        node.leaving = True
        try:
            # If the catalogue can't be reached, assume that no other peer has any of our files.
            only_here_count = len(node.holdings.copies)
            alone = True
            with suppress(OSError):
                only_here_count, alone = await self._hand_over(note)
            if only_here_count and strict:
                hint = (
                    "add a machine that has room for these files, "
                    "or leave anyway and lose them with: grid leave --forget --force"
                )
                raise ControlError(
                    "files-here",
                    f"{only_here_count} of the files in grid:// are on no other reachable machine",
                    hint,
                )
            if only_here_count:
                await note(
                    f"no other {'reachable machine has' if alone else 'machine took'} "
                    f"{only_here_count} of the files in grid://. "
                    "They can't be read until a machine that has them is back"
                )
        except BaseException:
            node.leaving = False
            raise

    async def _hand_over(self, note: SendNote) -> tuple[int, bool]:
        """Wait until the handover is complete or has stalled.

        This method moves nothing itself. The catalogue's leader sees `leaving` in this peer's
        status. It then has the files copied (`repair.py`), and removes this peer from the Raft
        group (`group.py`).

        Return (count, alone). `count` is the number of files that still exist only on this peer.
        `alone` is true if no other peer is available to take them.
        """
        peers = self.node.peers
        last_usage = None
        last_progress_s = 0.0
        explain_at_s = trio.current_time() + QUIET_S
        while True:
            other_statuses = [
                status for status in (await peers.survey()).values() if not status.leaving
            ]
            standings = [
                status.standing
                for status in other_statuses
                if status.standing is not None and status.standing.leader
            ]
            # `standings` has the other replicas' views of the catalogue's Raft group, if they know
            # a leader. This peer counts as in the group while any view lists it, or there is no
            # view.
            is_in_group = not standings or any(
                peers.me in peers_of(standing.members) for standing in standings
            )
            if trio.current_time() > explain_at_s and is_in_group and standings:
                explain_at_s = math.inf
                await note(
                    "handing over the catalogue of grid://. If the other machines can't reach "
                    f"each other without this one, this step ends after about {STALLED_S:.0f} s"
                )
            health = await self._health()
            # `last_usage` is None only in the first pass, so this note is sent at most once.
            if last_usage is None and health.only_here and other_statuses:
                await note(f"handing over {health.only_here} of the files in grid://")
            # Any change in the other peers' disk usage counts as progress.
            if (usage := [status.used_bytes for status in other_statuses]) != last_usage:
                last_usage = usage
                last_progress_s = trio.current_time()
            if (
                not other_statuses
                or not (is_in_group or health.only_here)
                or trio.current_time() - last_progress_s > STALLED_S
            ):
                return health.only_here, not other_statuses
            await trio.sleep(POLL_S)


def _row(row: Row, reachable: set[PeerId], requested_path: str, grid: bytes) -> tuple[Any, ...]:
    """Convert a row of the catalogue to the tuple that answers `file_requests.List`.

    A folder is (path,), and a file is (path, size, blob, time, holders, is a signed view). A file
    that shares its blob with others also has its offset and the blob's size. Only the holders in
    `reachable` are listed. A view is the definition of an SQL view, which its author signs together
    with its path (see `views.py`).
    """
    if (content := row.content) is None:
        return (row.path,)
    holders = [peer.hex() for peer in content.holders if peer in reachable]
    if row.part is not None:
        offset, size = row.part
        return (
            row.path,
            size,
            content.blob.hex(),
            row.modified_s,
            holders,
            False,
            offset,
            content.size,
        )
    signed = bool(row.signature) and views.is_signed(
        requested_path, content.blob, row.signature, grid
    )
    return row.path, content.size, content.blob.hex(), row.modified_s, holders, signed
