"""Copies the files of a running job into blobs, for `grid result --now`.

A job's files normally reach the user when it ends. To look at them earlier, each machine takes a
*snapshot*. The script and each worker have their own copy of the job's folder. The snapshot has the
new and changed files in the script's copy, if the script runs on this machine. It also has the
files that each running task has written so far. The machine's `Workspace` for the job holds all
those copies, and remembers the latest snapshot.

For example, a task is training a model and has written `loss.csv` and `epoch1.pt`. The first
snapshot copies both. The second copies `loss.csv` again, since its size and mtime have changed, and
keeps the earlier entry for `epoch1.pt`.

The job must not notice a snapshot:

- Files are copied and never moved. One that can't be read is left out.
- The blobs are not pinned (protected from eviction), so they give way when the job needs the disk.
- A worker watches its folder with inotify to learn what its task has read, and would mistake our
  reads for the task's. We therefore open only files that the task has already written, and lock a
  marker file while we list the folders (`trees.announced_walk`).

In this file, `root` is a process's copy of the job's folder, and `root_fd` is an open file
descriptor of `root`. A `Found` describes a file as (path, mode, size, mtime in ns).
"""

from __future__ import annotations

import os
import posixpath
import stat
import time
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, BinaryIO, Final

import trio
from msgspec.structs import replace

from grid.ipc import patterns
from grid.platform import overlays
from grid.platform.notifications import COUNTING
from grid.protocol.job import BlobRef, OutputFile
from grid.scheduler.output.origins import open_below
from grid.scheduler.output.output_files import NAMED_FILES_MAX, batches
from grid.scheduler.output.output_search import (
    Found,
    Tally,
    left_in,
    open_root,
    submitted,
    umask_of,
)
from grid.storage import trees
from grid.storage.blobs.blob import BlobId, StoreFull

if TYPE_CHECKING:
    from grid.storage.blobs.store import BlobStore
    from grid.worker.workspace import Workspace

TICK_NS: Final = 20_000_000
"""The most by which a file's timestamp lags behind the clock, as the kernel uses a coarse one."""
READ_BYTES: Final = 1 << 20
SPARE_RESERVES: Final = 2.0
"""The blob store keeps some disk space free, its *reserve*. A snapshot must leave this multiple of
the reserve, so that it fails before the job itself runs out of space.
"""


async def take(
    workspace: Workspace, script_root: Path | None, store: BlobStore
) -> tuple[list[OutputFile], int]:
    """Return the files of a snapshot, and the number of those that were left out.

    `script_root` is the script's copy of the job's folder, or None if the script runs elsewhere.
    Raises OSError, StoreFull or `trees.TooDeepError`.
    """
    files, left_out = await _refresh(workspace, script_root, store)
    # Tasks that began under an earlier leader may still be running in workspaces of their own.
    # `family` lists all of the job's workspaces on this machine.
    for retired in [each for each in workspace.family if each is not workspace]:
        retired_files, retired_left_out = await _refresh(retired, None, store)
        files = files + retired_files
        left_out += retired_left_out
    return files, left_out


async def has_files(workspace: Workspace, root: Path) -> bool:
    """Return True if the process with the folder `root` has written any file there."""
    with suppress(OSError, trees.TooDeepError), open_root(workspace, root) as root_fd:
        search = partial(_files_written_since, workspace, root_fd, root, 0)
        return bool(await trio.to_thread.run_sync(search))
    return False


async def _refresh(
    workspace: Workspace, script_root: Path | None, store: BlobStore
) -> tuple[list[OutputFile], int]:
    """Replace the snapshot of one workspace, reusing the blobs of unchanged files."""
    since_ns_by_root = _running_tasks(workspace)
    if script_root is not None:
        # Of the script's folder, all changed files count, whenever they were written.
        since_ns_by_root = {script_root: 0, **since_ns_by_root}
    old_snapshot = workspace.snapshot
    workspace.snapshot = {}
    left_out = 0
    # `COUNTING` is the name of the marker file.
    with trees.announced_walk(workspace.folder, COUNTING):
        for root, since_ns in since_ns_by_root.items():
            # A worker may exit at any time, and its folder is then removed.
            with suppress(FileNotFoundError):
                left_out += await _add_folder(workspace, root, since_ns, old_snapshot, store)
    # Delete the blobs that only the previous snapshot used.
    current_blobs = {file.blob.id for file in workspace.snapshot.values()}
    for blob in {file.blob.id for file in old_snapshot.values()} - current_blobs:
        store.discard(BlobId(blob))
    # The names so far start at the root of the job's folder (`setup.code`). The user expects them
    # relative to the folder in which the script started (`setup.workdir`), which may lie below.
    workdir = workspace.setup.workdir.removeprefix(workspace.setup.code).strip("/")
    files = [
        replace(file, name=posixpath.relpath(f"/{file.name}", f"/{workdir}"))
        for file in workspace.snapshot.values()
    ]
    return files, left_out


def _running_tasks(workspace: Workspace) -> dict[Path, int]:
    """Return the folder of each busy worker, with the Unix time in ns at which its task began."""
    # Workers report monotonic times, whereas files have Unix times.
    booted_ns = time.time_ns() - time.monotonic_ns()
    start_ns_by_folder = {}
    for worker in workspace.runner.workers:
        index, started_ns = worker.child.progress()
        # `index` is the task that the worker runs, or -1. It counts only if it is in the worker's
        # current batch (`bundle`) and not yet reported, which is the range [bundle.at, bundle.hi).
        if worker.child.root and (bundle := worker.running) and bundle.at <= index < bundle.hi:
            root = Path(worker.child.root)
            if workspace.runner.is_resumable:
                # The files of earlier attempts count too, and have kept their times.
                start_ns_by_folder[root.with_name(patterns.command_folder(index))] = 0
            else:
                start_ns_by_folder[root] = booted_ns + started_ns
    return start_ns_by_folder


async def _add_folder(
    workspace: Workspace,
    root: Path,
    since_ns: int,
    old_snapshot: dict[tuple[Path, Found], OutputFile],
    store: BlobStore,
) -> int:
    """Add the files in `root` to `workspace.snapshot`, and return how many were left out.

    `old_snapshot` is the previous snapshot, whose entries are reused for unchanged files.
    """
    with open_root(workspace, root) as root_fd:
        written_files = await trio.to_thread.run_sync(
            _files_written_since, workspace, root_fd, root, since_ns
        )
        initial_count = len(workspace.snapshot)
        # If there are too many files, keep those with the latest mtime.
        newest_first = sorted(written_files, key=lambda file: file[3], reverse=True)
        newest = newest_first[: NAMED_FILES_MAX - initial_count]
        changed = []
        for file in sorted(newest):
            old_entry = old_snapshot.get((root, file))
            if old_entry is not None and store.has(BlobId(old_entry.blob.id)):
                workspace.snapshot[root, file] = old_entry
            elif stub := _stub_entry(workspace, root, file):
                workspace.snapshot[root, file] = stub
            else:
                changed.append(file)
        # Each batch becomes one blob. `()` says that none of these files is in a blob already.
        for batch in batches(changed, ()):
            for file, entry in await _store_batch(workspace, root_fd, batch, store):
                workspace.snapshot[root, file] = entry
    return len(written_files) - (len(workspace.snapshot) - initial_count)


def _files_written_since(
    workspace: Workspace, root_fd: int, root: Path, since_ns: int
) -> list[Found]:
    """Return the regular files in `root` that were written since `since_ns`."""
    files = []
    # `left_in` lists the files that differ from the job's files as they were submitted. It also
    # counts them in a `Tally`, which we don't need.
    for file in left_in(root_fd, root, submitted(workspace), umask_of(workspace), Tally()):
        path, mode, _, _ = file
        folder, name = os.path.split(path)
        with suppress(OSError), trees.opened(root_fd, folder) as folder_fd:
            status = os.stat(name, dir_fd=folder_fd, follow_symlinks=False)
            # A task's first write may be stamped up to `TICK_NS` before the task began. The files
            # that it received from its caller arrive at that time too, and must not count. Their
            # mtime is set explicitly, and so differs from their ctime.
            is_plain_write = status.st_mtime_ns == status.st_ctime_ns
            is_recent = status.st_ctime_ns >= since_ns - (TICK_NS if is_plain_write else 0)
            # A received file may also be a hard link, whose ctime other workers change.
            if stat.S_ISREG(mode) and is_recent and status.st_nlink == 1:
                files.append(file)
    return files


def _stub_entry(workspace: Workspace, root: Path, file: Found) -> OutputFile | None:
    """Return the entry of a file whose content is a blob already, or None for any other file.

    A large file may be only a *stub* here: an empty placeholder for a blob on another machine. Its
    entry refers to that blob, so nothing is copied.
    """
    name, mode, size, time_ns = file
    path = str(root / name)
    # A worker's folder may be an overlay mount on top of `setup.code`. A mere `chmod` then copies a
    # stub into the worker's layer. `stubs` doesn't know such an "unadopted" copy, so we look up the
    # path of its original.
    with suppress(OSError):
        if workspace.stubs and overlays.is_unadopted(path):
            path = os.path.join(workspace.setup.code, name)
    content = workspace.stubs and workspace.stubs.content_of(path)
    if not content:
        return None
    blob = BlobRef(content.blob, content.blob_size)
    return OutputFile(name, blob, mode, content.offset, size, time_ns)


async def _store_batch(
    workspace: Workspace, root_fd: int, batch: list[Found], store: BlobStore
) -> list[tuple[Found, OutputFile]]:
    """Copy a batch into one blob, and return the files that could be copied, with their entries."""
    size = sum(length for _, _, length, _ in batch)
    if not store.can_spare(size, SPARE_RESERVES):
        raise StoreFull(
            store.root,
            size,
            "there is no room for a copy of the job's files. "
            "Free some disk space, or wait until the job has ended",
        )
    path = workspace.spool.exchange.private_path()
    with path.open("wb") as pack:
        offsets = await trio.to_thread.run_sync(lambda: dict(_pack(root_fd, batch, pack)))
        pack_bytes = pack.tell()
    blob = BlobRef(bytes(await store.adopt(path)), pack_bytes)
    entries = []
    for file, start in offsets.items():
        name, mode, length, time_ns = file
        entries.append((file, OutputFile(name, blob, mode, start, length, time_ns)))
    return entries


def _pack(root_fd: int, batch: list[Found], pack: BinaryIO) -> Iterator[tuple[Found, int]]:
    """Append the files to `pack`, and yield each with its offset. Skip any that can't be copied."""
    for file in batch:
        start = pack.tell()
        if _copy_file(root_fd, file, pack):
            yield file, start
        else:
            pack.truncate(pack.seek(start))


def _copy_file(root_fd: int, file: Found, pack: BinaryIO) -> bool:
    """Copy the bytes that a file had when it was listed. Return False if they have changed."""
    name, _, size, time_ns = file
    try:
        source = open_below(root_fd, name)
    except OSError:
        return False
    with source:
        remaining_bytes = size
        while data := source.read(min(remaining_bytes, READ_BYTES)):
            remaining_bytes -= pack.write(data)
        status = os.fstat(source.fileno())
    # A log that has only grown still begins with those bytes.
    return not remaining_bytes and (status.st_mtime_ns == time_ns or status.st_size > size)
