"""Stores the files that a job has created or changed, so that its user can download them.

The script runs in a private copy of the job's folders. When the script has ended, the peer that ran
it calls `keep_output`. That function turns the new and changed files into durable blobs. Up to
2,000 small files are packed into one blob, so that a million files need only about five hundred
synchronous disk writes. The job's outcome, which is the record of how the job ended, lists the
files. If that list is long, it is stored in blobs too (`grid.protocol.listing`). If some files
can't be stored, the job's error says how many and why.

A large file that a task has written is not copied to the script's machine unless the script opens
it. It is a blob on the task's machine and on one more. The script's folder has only a *stub*, a
placeholder of the same name and size (`grid.platform.stubs`). The outcome names the existing blob.

Other processes of the job may still be running, and could replace a folder with a symbolic link.
The folders are therefore read only through `grid.storage.trees`, which follows no links.

For example, a script leaves a.txt (10 bytes), b.txt (20 bytes) and model.pt (50 MB). The text files
share one blob, in which b.txt has `start` 10, and model.pt gets a blob of its own. The outcome has
an `OutputFile` for each of the three.

In this file, `place` is the job's workspace on this machine, `root` is a process's copy of the
job's folder, and `top` is an open file descriptor of `root`. `owner` is the name under which the
blobs are pinned (protected from eviction). A `Found` describes a file as (path, mode, size, mtime
in ns).
"""

from __future__ import annotations

import os
import posixpath
import stat
from collections.abc import Callable, Container, Iterator, Sequence
from contextlib import suppress
from itertools import groupby, islice
from pathlib import Path
from typing import TYPE_CHECKING, BinaryIO, Final, NamedTuple

import msgspec
import trio

from grid.ipc import frames, wire
from grid.ipc.patterns import (
    GONE_MARK,
    MARKS,
    RECEIPTS,
    REMOVAL_MARK,
    REMOVED_INPUTS,
    unfinished_folder,
)
from grid.ipc.terminal import IDLE_RECEIPT
from grid.platform.notifications import COUNTING
from grid.platform.stubs import Content
from grid.protocol import codec, listing
from grid.protocol.errors import PeerError, in_one_line
from grid.protocol.job import BlobRef, Origin, OutputFile
from grid.protocol.limits import OUTPUT_NAME_CHARS_MAX
from grid.replication.raft.limits import ENTRY_BYTES_MAX
from grid.scheduler.output.origins import Origins, open_below
from grid.scheduler.output.output_search import (
    Found,
    Submitted,
    Tally,
    folder_of,
    left_in,
    link_target,
    open_root,
    removed_from,
    submitted,
    umask_of,
    within_limits,
)
from grid.storage import trees
from grid.storage.blobs.blob import BLOB_BYTES_MAX, StoreFull

if TYPE_CHECKING:
    from grid.storage.blobs.store import BlobStore
    from grid.worker.workspace import Services, Workspace

PACK_BYTES = 8 << 20
PACKED_BYTES_MAX = 1 << 20
"""A file that is larger than this gets a blob of its own."""
PACKED_FILES_MAX = 2_000
NAMED_FILES_MAX: Final = 10_000
"""An outcome lists up to this many files directly. A longer list is stored in blobs."""
REST_OF_OUTCOME_BYTES: Final = 16 << 10
"""The space that is reserved for an outcome's fields other than its list of files. The whole
outcome must fit into one entry of the job's log, and into one answer to a command.
"""
RECEIPTS_BYTES_MAX: Final = REST_OF_OUTCOME_BYTES // 2
"""This is enough for a shell that was retried a hundred times."""
_STORAGE_ERRORS: Final = (OSError, ValueError, PeerError, StoreFull)


class KeptOutput(NamedTuple):
    """The result of `keep_output`."""

    files: tuple[OutputFile, ...] = ()
    """The value for `Outcome.files`."""
    error: str = ""
    """A message that is empty if all files were stored."""
    contents: tuple[BlobRef, ...] = ()
    """The blobs with the files' contents, which may be too many for `files` to name."""
    removed: bytes = b""
    """The value for `Outcome.removed`."""
    receipts: bytes = b""
    """The value for `Outcome.receipts`."""
    bases: bytes = b""
    """The value for `Outcome.bases`."""

    def is_of_idle_shell(self, job: bytes) -> bool:
        """Return True if `job` is a shell that has ended because nobody used it."""
        with suppress(msgspec.DecodeError):
            counts = msgspec.json.decode(self.receipts, type=dict[str, int])
            return counts.get(job.hex()) == IDLE_RECEIPT
        return False


async def keep_output(
    place: Workspace,
    root: Path,
    services: Services,
    owner: str,
    progress: Callable[[], object] = lambda: None,
    *,
    is_unfinished: bool = False,
) -> KeptOutput:
    """Store the new and changed files below `root` as blobs, and pin those for `owner`.

    `progress` is called before each blob. If the grid has failed the script, as `is_unfinished` or
    the script itself says, the files are named as if they lay in the folder for unfinished ones.
    """
    # The script may have removed its own folder.
    if not os.path.lexists(root):  # noqa: ASYNC240
        return KeptOutput()
    try:
        with open_root(place, root) as top:
            return await _keep(place, top, root, services, owner, progress, is_unfinished)
    except (OSError, PeerError, trees.TooDeepError) as error:
        why = (
            f"the script's output files can't be stored: {in_one_line(error)}. "
            "Remove that cause, and submit the job again"
        )
        return KeptOutput((), why)


async def _keep(
    place: Workspace,
    top: int,
    root: Path,
    services: Services,
    owner: str,
    progress: Callable[[], object],
    is_unfinished: bool,
) -> KeptOutput:
    """Do the work of `keep_output`. `top` is an open file descriptor of `root`.

    If storing fails midway, the files that are stored by then are still returned. `tally` counts
    all files that were found, so the difference is reported as lost, with `why` as the reason.
    """
    # This is the script's working directory, relative to the job's folder (`setup.code`). The
    # search names files relative to `root`, but the outcome names them relative to `workdir`.
    workdir = place.setup.workdir.removeprefix(place.setup.code).strip("/") or "."
    tally = Tally()
    file_list = _FileList(services.store, owner)
    why = ""
    base_sizes: dict[str, int] = {}
    # 1. Compare the folder with the submitted files. `origins` finds what sizes and times don't
    # show: files that were `edited` without changing either, and files begun by appending.
    origins = await trio.to_thread.run_sync(Origins, place, root)
    submitted_states = await trio.to_thread.run_sync(submitted, place)
    edited = await origins.edited(top, submitted_states)
    # A batch job's folder has the files of finished commands, and others are set aside already.
    is_unfinished |= origins.has_failed
    is_unfinished = is_unfinished and place.setup.kind is not wire.JobKind.COMMANDS
    # `left_in` lists the new and changed files, and counts them in `tally`.
    changed_files = await trio.to_thread.run_sync(
        left_in, top, root, submitted_states, umask_of(place), tally, edited
    )
    removed_names, cleared_names = await trio.to_thread.run_sync(_removals, top, submitted_states)
    origins.note_removed(cleared_names)
    receipts = _receipts(top)
    # `passed` names the limit on a job's output that the files exceed, or returns "".
    if exceeded_limit := tally.passed():
        why = f"a job can return at most {exceeded_limit}. Write fewer files, or write to grid://"
        changed_files = await trio.to_thread.run_sync(within_limits, changed_files)
    # 2. Store each batch as one blob, in which its files follow each other from `start` on. A stub
    # is alone in its batch, and has a blob already.
    try:
        stub_contents = await trio.to_thread.run_sync(_stub_contents, place, top, changed_files)
        for batch in batches(changed_files, stub_contents):
            progress()
            first_name, *_ = batch[0]
            if content := stub_contents.get(first_name):
                blob, start = BlobRef(content.blob, content.blob_size), content.offset
            else:
                blob = await _store(batch, place, top, root, services.store, owner)
                start = 0
            for name, mode, length, time_ns in batch:
                relative = _relative_to(workdir, name)
                origin = origins.of(name, submitted_states)
                marked_mode = origin.stored_in(mode)
                if is_unfinished:
                    relative = unfinished_folder(place.setup.job) + name.removeprefix(f"{workdir}/")
                    marked_mode = stat.S_IFMT(mode) | mode & 0o777
                elif stat.S_ISREG(mode) and origin is Origin.APPENDED_TO_SENT:
                    base_sizes[relative] = submitted_states[name].size
                await file_list.add(OutputFile(relative, blob, marked_mode, start, length, time_ns))
                start += length
    except _STORAGE_ERRORS as error:
        why = str(error)
    # 3. Finish the list, even after an error.
    try:
        await file_list.close()
    except _STORAGE_ERRORS as error:
        why = str(error)
    files = file_list.entries()
    lost_count = tally.files - listing.count(files)
    loss = f"{lost_count:,} of {tally.files:,} files that the script left on {services.name}"
    removed = _packed_removed_names(_as_named(removed_names, cleared_names, workdir), files)
    bases = listing.pack_bases(base_sizes)
    if _overflows(removed + bases, files):
        bases = b""
    failure = why and f"{loss} are lost: {why}"
    return KeptOutput(files, failure, tuple(file_list.contents), removed, receipts, bases)


def _removals(top: int, submitted_states: Submitted) -> tuple[list[str], list[str]]:
    """Return the names of the user's files that are gone, and those of the cleared folders."""
    removed_names = removed_from(top, submitted_states)
    with suppress(OSError), open_below(top, REMOVED_INPUTS) as listed:
        removed_names += os.fsdecode(listed.read(OUTPUT_NAME_CHARS_MAX)).split("\0")
    marks = _new_marks(top, submitted_states)
    cleared_names = [name for name, mark in marks if mark == REMOVAL_MARK]
    gone_folders = (name for name, mark in marks if mark == GONE_MARK)
    removed_names += (name for name in gone_folders if not _has_folder(top, name))
    return removed_names, cleared_names


def _relative_to(workdir: str, name: str) -> str:
    if name.startswith(f"{workdir}/"):
        return name[len(workdir) + 1 :]
    return posixpath.relpath(name, workdir)


def _as_named(removed_names: list[str], cleared_names: list[str], workdir: str) -> list[str]:
    """Return the names relative to `workdir`, with a slash after each cleared folder."""
    return [
        posixpath.relpath(f"/{name}", f"/{workdir}") + suffix
        for suffix, group in (("", removed_names), ("/", cleared_names))
        for name in group
    ]


def _receipts(top: int) -> bytes:
    with suppress(OSError), open_below(top, RECEIPTS) as listed:
        return listed.read(RECEIPTS_BYTES_MAX)
    return b""


def _new_marks(top: int, submitted_states: Submitted) -> list[tuple[str, str]]:
    """Return the (name, mark) pairs for unsent paths, without those of earlier steps."""
    with suppress(OSError), trees.opened(top, MARKS) as marks:
        paths = (path for path, _ in trees.walk(marks) if f"{MARKS}/{path}" not in submitted_states)
        return [*map(posixpath.split, paths)]
    return []


def _has_folder(top: int, name: str) -> bool:
    with suppress(OSError), trees.opened(top, name):
        return True
    return False


def _packed_removed_names(names: list[str], files: Sequence[OutputFile]) -> bytes:
    """Return the value of `Outcome.removed` for an outcome that lists `files`."""
    data = listing.pack_removed(names)
    return listing.TOO_MANY_REMOVED if _overflows(data, files) else data


def _overflows(data: bytes, files: Sequence[OutputFile]) -> bool:
    """Return True if an outcome that lists `files` has no room for this further data."""
    # The outcome is also sent uncompressed, in one message.
    room_bytes = ENTRY_BYTES_MAX - REST_OF_OUTCOME_BYTES
    return bool(data) and len(data) + len(codec.encode(files)) > room_bytes


def blobs_by_name(place: Workspace, root: Path) -> dict[str, bytes]:
    """Return the blob for which each output file below `root` stands, or b"" for an ordinary file.

    Raises OSError, PeerError or `trees.TooDeepError`.
    """
    with trees.announced_walk(place.folder, COUNTING), open_root(place, root) as top:
        files = left_in(top, root, submitted(place), umask_of(place), Tally())
        blobs = {name: content.blob for name, content in _stub_contents(place, top, files).items()}
    return {name: blobs.get(name, b"") for name, *_ in files}


def _stub_contents(place: Workspace, top: int, changed_files: list[Found]) -> dict[str, Content]:
    """Return the content for which each stub among the files stands, by name."""
    contents: dict[str, Content] = {}
    # `place.stubs` is the table of stubs, or None if this machine can't use stubs. A `Content` says
    # in which blob, and at which offset, a stub's bytes are.
    if place.stubs is None:
        return contents
    with os.scandir(place.stubs.folder) as table:
        if not any(table):
            return contents
    for parent, files in groupby(changed_files, folder_of):
        with trees.opened(top, parent) as folder:
            for name, mode, size, _ in files:
                if not (stat.S_ISREG(mode) and size):
                    continue
                with _open(folder, name, mode) as file:
                    content = place.stubs.content_of(file.fileno())
                if content is None:
                    continue
                # Neither size can be trusted. The job can write to the table of stubs, from which
                # `content` comes, and can lengthen a stub without opening it.
                if not content.offset + size <= content.blob_size <= BLOB_BYTES_MAX:
                    raise PeerError(
                        f"{name} was resized before its content had arrived: "
                        "open the file before changing its size"
                    )
                contents[name] = content
    return contents


async def _store(
    batch: list[Found], place: Workspace, top: int, root: Path, store: BlobStore, owner: str
) -> BlobRef:
    """Store the files of a batch in one durable blob. Raises one of `_STORAGE_ERRORS`.

    The blob's file is first prepared in the peer's private folder (see `Exchange`). A large file is
    moved there, and so leaves the script's folder. Small files are copied into one pack.
    """
    exchange = place.spool.exchange
    first_name, mode, *_ = batch[0]
    if has_own_blob := _needs_own_blob(batch[0]):
        folder, name = os.path.split(first_name)
        with trees.opened(top, folder, stat.S_IRWXU) as folder_fd:
            if not mode & stat.S_IRUSR:
                trees.make_readable(folder_fd, name)
            path = exchange.take_from(folder_fd, name)
    else:
        path = exchange.private_path()
        await trio.to_thread.run_sync(_pack, top, root, batch, path)
    # An untrusted (`hostile`) job may still have a moved file open, and could change the blob
    # through it. `guard` then makes the store copy the file.
    blob_id = await store.adopt_file(
        path, durable=True, owner=owner, guard=has_own_blob and exchange.hostile
    )
    blob = BlobRef(bytes(blob_id), sum(length for _, _, length, _ in batch))
    if store.size(blob_id) != blob.size:
        raise PeerError(
            f"{first_name} was still being written after the script had ended: "
            "make the script wait for the programs that it starts"
        )
    return blob


class _FileList:
    """Builds `Outcome.files`.

    A short list names the files directly. A long list is stored in blobs, called pages, and the
    outcome gets placeholders for the pages. It also gets one for each blob that holds files, unless
    there are too many. Peers then read the pages (see `grid.peer.jobs.held_files`).
    """

    def __init__(self, store: BlobStore, owner: str) -> None:
        self._store = store
        self._owner = owner
        self._pending: list[OutputFile] = []
        """The files that have not been written to a page yet."""
        self._pending_bytes = 0
        self._pages: list[OutputFile] = []
        self.contents: dict[BlobRef, None] = {}
        """The blobs that hold the files."""

    async def add(self, file: OutputFile) -> None:
        self._pending.append(file)
        self.contents[file.blob] = None
        self._pending_bytes += listing.ROW_BYTES + len(file.name)
        if self._pending_bytes >= listing.PAGE_BYTES:
            await self._store_page()

    async def close(self) -> None:
        """Store the last page, if the list needs pages. Raises StoreFull or OSError."""
        if self._pending and (self._pages or not _fit_outcome(self._pending)):
            await self._store_page()

    def entries(self) -> tuple[OutputFile, ...]:
        """Return the outcome's entries. Files whose page could not be stored may be left out."""
        if self._pages:
            listed_blobs = islice(self.contents, NAMED_FILES_MAX)
            entries = [
                *self._pages,
                *(OutputFile(listing.PLACEHOLDER, blob) for blob in listed_blobs),
            ]
            # If the entries don't all fit, keep the pages and one blob of files. A job counts as
            # fetched once all the blobs listed here have been read, and its files may then be
            # evicted. Without that one blob, merely reading the list would count as a fetch.
            return tuple(entries if _fit_outcome(entries) else entries[: len(self._pages) + 1])
        files = self._pending
        while not _fit_outcome(files):
            files = files[: len(files) // 2]
        return tuple(files)

    async def _store_page(self) -> None:
        data = await trio.to_thread.run_sync(listing.pack_page, self._pending)
        page = BlobRef(
            bytes(await self._store.put(data, durable=True, owner=self._owner)), len(data)
        )
        # In the placeholder of a page, `start` is the number of files on that page.
        self._pages.append(OutputFile(listing.PLACEHOLDER, page, start=len(self._pending)))
        self._pending = []
        self._pending_bytes = 0


def _fit_outcome(files: list[OutputFile]) -> bool:
    """Return True if a list of these files fits into one log entry and one answer to a command."""
    return (
        sum(not stat.S_ISDIR(file.mode) for file in files) <= NAMED_FILES_MAX
        and len(codec.encode([listing.entry_of(file) for file in files]))
        <= frames.HEADER_BYTES_MAX - REST_OF_OUTCOME_BYTES
        and len(listing.pack_page(files)) <= ENTRY_BYTES_MAX - REST_OF_OUTCOME_BYTES
    )


def _needs_own_blob(file: Found) -> bool:
    """Return True if the file gets a blob of its own."""
    _, mode, length, _ = file
    return stat.S_ISREG(mode) and length > PACKED_BYTES_MAX


def batches(found: list[Found], elsewhere: Container[str]) -> Iterator[list[Found]]:
    """Yield the files in groups, one for each blob. A folder always comes before its contents.

    Each file that is in a blob already (`elsewhere`) forms a group of its own.
    """
    batch: list[Found] = []
    size = 0
    has_folder = False
    for file in found:
        name, mode, length, _ = file
        has_own_blob = _needs_own_blob(file) or name in elsewhere
        # A small file ends the pending batch if it doesn't fit. A file with its own blob is yielded
        # ahead of the batch, which stays open. But if the batch has a folder, it must end first,
        # because that folder might contain the file.
        is_full = len(batch) == PACKED_FILES_MAX or size + length > PACK_BYTES
        if has_folder if has_own_blob else is_full:
            yield batch
            batch = []
            size = 0
            has_folder = False
        if has_own_blob:
            yield [file]
        else:
            batch.append(file)
            size += length
            has_folder |= stat.S_ISDIR(mode)
    if batch:
        yield batch


def _pack(top: int, root: Path, batch: list[Found], path: Path) -> None:
    """Concatenate the files of a batch into `path`.

    For a symbolic link, the path of its target is written. For a folder, nothing is written.
    """
    with path.open("wb") as pack:
        for parent, files in groupby(batch, folder_of):
            with trees.opened(top, parent) as folder:
                for name, mode, length, _ in files:
                    # Asking for one byte more than `length` reveals a file that has grown.
                    if (
                        not stat.S_ISDIR(mode)
                        and pack.write(_content(folder, root, name, mode, length + 1)) != length
                    ):
                        raise PeerError(
                            f"{name} was still being written after the script had ended: "
                            "make the script wait for the programs that it starts"
                        )


def _content(folder: int, root: Path, name: str, mode: int, bytes_max: int) -> bytes:
    if stat.S_ISLNK(mode):
        return link_target(folder, root, name)
    with _open(folder, name, mode) as file:
        return file.read(bytes_max)


def _open(folder: int, name: str, mode: int) -> BinaryIO:
    """Open the regular file `name`, which lies in `folder`, even if its mode forbids reading."""
    base = os.path.basename(name)
    if not mode & stat.S_IRUSR:
        trees.make_readable(folder, base)
    return trees.open_file(folder, base)
