"""The files that a job has made or changed in the script's copy of its folders.

They become durable blobs, small ones together in packs: ten thousand files take some fifty writes
that wait for the disk. If files can't be kept, the error says how many and why.
The job's other processes still run, so its folders are read through `trees` alone.
"""

from __future__ import annotations

import os
import posixpath
import stat
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING, TypeAlias

import trio

from grid.api.folders import changes
from grid.protocol import limits
from grid.protocol.errors import GridError, in_one_line
from grid.protocol.job import BlobRef, OutputFile
from grid.storage import trees
from grid.storage.blobs.blob import StoreFull

if TYPE_CHECKING:
    from grid.worker.workspace import Services, Workspace

PACK_BYTES = 8 << 20
PACKED_BYTES_MAX = 1 << 20
"""A larger file is a blob of its own."""
PACKED_FILES_MAX = 200
FOUND_MAX = 20 * limits.OUTPUT_FILES_MAX
"""Beyond so many, new files are not even listed."""

Found: TypeAlias = tuple[str, int, int, int]
"""A file's name in the job's folders, its mode, size and time of the last change."""


async def keep_output(place: Workspace, root: Path, services: Services, owner: str) -> tuple[tuple[OutputFile, ...], str]:
    """Keep what is new or changed below `root`. Return it, and why something is missing."""
    if not os.path.lexists(root):  # noqa: ASYNC240 - the script has removed it
        return (), ""
    try:
        with trees.opened(place.folder, str(root.relative_to(place.folder))) as top:
            return await _keep(place, top, root, services, owner)
    except (OSError, GridError, trees.TooDeepError) as error:
        return (), f"the files that the script left can't be kept: {in_one_line(error)}"


async def _keep(place: Workspace, top: int, root: Path, services: Services, owner: str) -> tuple[tuple[OutputFile, ...], str]:
    """top: `root`, open."""
    exchange = place.spool.exchange
    home = place.setup.workdir.removeprefix(place.setup.code).strip("/") or "."
    found = await trio.to_thread.run_sync(left_in, top, root, place.setup.code)
    files: list[OutputFile] = []
    size, why = 0, ""
    try:
        for batch in _batches(found):
            size += sum(file[2] for file in batch)
            if len(files) + len(batch) > limits.OUTPUT_FILES_MAX or size > limits.OUTPUT_FILE_BYTES_MAX:
                why = f"a job brings home {limits.OUTPUT_FILES_MAX} files of {limits.OUTPUT_FILE_BYTES_MAX >> 30} GiB at most"
                break
            if alone := _alone(batch[0]):
                folder, name = os.path.split(batch[0][0])
                with trees.opened(top, folder, stat.S_IRWXU) as inner:
                    trees.make_readable(inner, name)
                    path = exchange.take_from(inner, name)
            else:
                path = exchange.private_path()
                await trio.to_thread.run_sync(_pack, top, root, batch, path)
            stored = await services.store.adopt(path, durable=True, owner=owner, guard=alone and exchange.hostile)
            blob = BlobRef(bytes(stored), sum(file[2] for file in batch))
            if services.store.size(stored) != blob.size:
                raise GridError(f"{batch[0][0]} was still written to when the script had ended")
            start = 0
            for name, mode, length, time_ns in batch:
                files.append(OutputFile(posixpath.relpath(name, home), blob, mode, start, length, time_ns))
                start += length
    except (OSError, ValueError, GridError, StoreFull) as error:
        why = str(error)
    if not why:
        return tuple(files), ""
    missing = len(found) - len(files)
    return tuple(files), f"{missing} of {len(found)} files that the script left on {services.name} are lost: {why}"


def left_in(top: int, root: Path, picture: str) -> list[Found]:
    """Return the files and links that are new or changed in a copy of `picture`, and new empty folders."""
    before, found, full = changes.scan(picture), [], set()
    for name, status in trees.walk(top):
        mode, old = status.st_mode, before.get(name)
        if changes.CACHE_FOLDER in name.split("/") or stat.S_IFMT(mode) not in (stat.S_IFREG, stat.S_IFLNK, stat.S_IFDIR):
            continue
        full.add(os.path.dirname(name))
        if old is not None and old.is_link and stat.S_ISREG(mode):  # an input file
            target = os.stat(os.path.join(picture, name))
            old = changes.State(mode, target.st_size, target.st_mtime_ns)
        if stat.S_ISDIR(mode):
            if old is None:
                found.append((name, mode, 0, 0))
        elif old is None or old[:3] != (mode, status.st_size, status.st_mtime_ns):
            size = len(_content(top, root, name, mode, 0)) if stat.S_ISLNK(mode) else status.st_size
            found.append((name, mode, size, min(max(status.st_mtime_ns, 0), sys.maxsize)))
        if len(found) > FOUND_MAX:
            raise GridError(f"a job brings home {limits.OUTPUT_FILES_MAX} files at most")
    return sorted(file for file in found if file[0] not in full)


def _alone(file: Found) -> bool:
    return stat.S_ISREG(file[1]) and file[2] > PACKED_BYTES_MAX


def _batches(found: list[Found]) -> Iterator[list[Found]]:
    """Yield the files that go into one blob, for each blob."""
    batch: list[Found] = []
    for file in found:
        if _alone(file):
            yield [file]
            continue
        if len(batch) == PACKED_FILES_MAX or sum(other[2] for other in batch) + file[2] > PACK_BYTES:
            yield batch
            batch = []
        batch.append(file)
    if batch:
        yield batch


def _pack(top: int, root: Path, batch: list[Found], path: Path) -> None:
    """Write all files into one: of links the target, of folders nothing."""
    with path.open("wb") as pack:
        for name, mode, length, _ in batch:
            if not stat.S_ISDIR(mode) and pack.write(_content(top, root, name, mode, length + 1)) != length:
                raise GridError(f"{name} was still written to when the script had ended")


def _content(top: int, root: Path, name: str, mode: int, bytes_max: int) -> bytes:
    with trees.opened(top, os.path.dirname(name)) as folder:
        if stat.S_ISLNK(mode):
            return os.fsencode(changes.target_of(str(root / name), str(root), folder))
        trees.make_readable(folder, os.path.basename(name))
        with trees.open_file(folder, os.path.basename(name)) as file:
            return file.read(bytes_max)
