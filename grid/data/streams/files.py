"""The file source of `grid.windows`, which reads new lines from a file, a folder or a pattern.

Each read is a task. It gets a `Position` that says how far each file has been read, and returns the
new lines with the next position. If the stream waits for new data (`follow=True`), a line is
returned only once its newline has been written.

The difficulty is log rotation. A log may be renamed, in which case its lines keep their inode. It
may also be copied and then truncated, in which case its lines move to a new inode. A file therefore
can't be identified reliably by its name or by its inode. We identify it by a fingerprint, which is
a hash of the start and the end of the bytes read so far. A file that matches no known fingerprint
is new and is read from its beginning.

For example, suppose that 500 bytes of `app.log` have been read when it is copied to `app.log.1` and
truncated. The fingerprint then matches `app.log.1`, which continues at byte 500, and `app.log`
starts again at byte 0.

Lines are grouped into partitions, and are in order within each partition. If the source is a single
file, that file and its rotated versions form one partition. Otherwise each file is a partition.
"""

from __future__ import annotations

import contextlib
import glob
import hashlib
import os
import re
import time
from collections.abc import Hashable
from typing import Final, NamedTuple

from grid.api.errors import GridError
from grid.api.folders import sandbox_messages
from grid.api.session.current import attached
from grid.data.streams.batch import BATCH_BYTES, WAIT_S, Batch, lines_of

POLL_S: Final = 0.1
FINGERPRINT_BYTES: Final = 1 << 10
"""A fingerprint hashes this many bytes from the start, and this many before the read offset."""
ROTATED: Final = re.compile(r"[.-]\d[\d._-]*$")
"""The suffixes that logrotate and Python's `logging` add to the name of a rotated file."""
COMPRESSED: Final = (".gz", ".bz2", ".xz", ".zst", ".zip")


class Mark(NamedTuple):
    """The record of how far one file has been read."""

    path: str
    offset: int
    fingerprint: bytes
    stamp: tuple[int, int] | None
    """The file's size and modification time when it was last read, or None if that read stopped
    before the end of the file.
    """


class Position(NamedTuple):
    """The record of how far all files of the source have been read."""

    marks: dict[int, Mark]
    """The mark of each file, by its inode."""
    machine: str
    """The host name of the machine that did the read."""
    folder: int
    """The inode of the source's folder. Another machine may continue the stream only if it sees the
    same inode, which indicates that both machines share the folder.
    """


class _MovedError(Exception):
    """A file was rotated while the source was being read."""


def read(source: str, follow: bool, position: Position | None) -> Batch:
    """Return the next lines of `source`. If `follow` is true, wait up to `WAIT_S` for some.

    Raises OSError if the source is missing, or if a file was removed before all its lines were
    read. Raises ValueError for a compressed file or an overlong line, and GridError if the sandbox
    hides the source.
    """
    deadline_s = time.monotonic() + WAIT_S
    while True:
        with contextlib.suppress(_MovedError):
            batch = poll(source, follow, position)
            position = batch.position
            if batch.records or batch.behind or not follow or time.monotonic() > deadline_s:
                return batch
        time.sleep(POLL_S)


def poll(source: str, follow: bool, position: Position | None) -> Batch:
    """Return the next lines of `source` without waiting.

    Raises the same errors as `read`, and `_MovedError` if a rotation interfered with the read.
    """
    single = os.path.isfile(source) or not (os.path.isdir(source) or glob.has_magic(source))
    machine, folder = os.uname().nodename, _folder_of(source)
    session = attached()
    if (
        position is None
        and session is not None
        and session.setup.sandbox
        and sandbox_messages.hides(source, session.setup.sandbox)
    ):
        raise GridError(
            f"{sandbox_messages.hidden_path_message(folder, session.setup)}; "
            "if only some machines have it, tag them and pass tags=[...]"
        )
    listed = _list(source, single)
    missing = not os.path.isfile(source) if single else not listed and not follow
    if not os.path.isdir(folder) or (position is None and missing):
        raise FileNotFoundError(
            f"{machine} has no {source}: if only some machines have it, "
            "tag them and pass tags=[...]"
        )
    after = Position({}, machine, os.stat(folder).st_ino)
    if position is not None and position.machine != machine and position.folder != after.folder:
        raise OSError(
            f"{machine} and {position.machine} each have their own {source}: "
            "tag one of these machines and pass tags=[...]"
        )
    try:
        batch = _read_all(listed, position, after, source if single else "", follow)
    except FileNotFoundError:
        raise _MovedError from None
    # List the files again. If one was renamed, replaced or truncated during the read, the batch may
    # mix the contents of different files and must be discarded.
    again = _list(source, single)
    known = position.marks if position is not None else {}
    if any(status.st_ino in known and path not in listed for path, status in again.items()) or any(
        path not in again
        or again[path].st_ino != status.st_ino
        or again[path].st_size < status.st_size
        for path, status in listed.items()
    ):
        raise _MovedError
    return batch


def _read_all(
    listed: dict[str, os.stat_result],
    before: Position | None,
    after: Position,
    single: str,
    follow: bool,
) -> Batch:
    """Read one batch from the `listed` files, starting at `before` and adding new marks to `after`.

    `single` is the source's path if the source is a single file, and is empty otherwise.
    """
    offsets = _offsets(listed, before.marks if before is not None else {})
    records: dict[Hashable, list[bytes]] = {}
    behind: list[Hashable] = []
    # The first read returns no lines and only records which files exist. Its result is therefore
    # small enough to be kept in the job's replicated log. If the script's machine fails, the script
    # is restarted on another machine and gets that recorded result. The stream thus begins with the
    # same files, even if they have been rotated since.
    room = 0 if before is None else BATCH_BYTES
    for path, offset in offsets.items():
        status = listed[path]
        old = before.marks.get(status.st_ino) if before is not None else None
        if old is not None and old.stamp == _stamp(status):
            after.marks[status.st_ino] = old._replace(path=path)
            continue
        if before is None and single and path != single:
            # Skip this file, because it was rotated before the stream began.
            offset = status.st_size
        data = _bytes(path, offset, min(room, status.st_size - offset))
        more = offset + len(data) < status.st_size
        if more or follow:
            data = data[: data.rfind(b"\n") + 1]
        if more and not data and room == BATCH_BYTES < status.st_size - offset:
            raise ValueError(
                f"{path} has a line of more than {BATCH_BYTES >> 20} MiB: "
                "a stream can read only text that is divided into shorter lines"
            )
        room, offset = 0 if more else room - len(data), offset + len(data)
        partition = single or status.st_ino
        if data:
            records.setdefault(partition, []).extend(lines_of(data))
        if more:
            behind.append(partition)
        after.marks[status.st_ino] = Mark(
            path, offset, _fingerprint(path, offset), None if more else _stamp(status)
        )
    return Batch(records, behind, after)


def _offsets(listed: dict[str, os.stat_result], marks: dict[int, Mark]) -> dict[str, int]:
    """Return the offset at which reading continues in each of the `listed` files.

    A file is matched with a mark first by its inode, and otherwise by its name without the rotation
    suffix. Raises OSError if a file that was known to have unread lines has disappeared.
    """
    found: dict[str, int] = {}
    left = dict(marks)
    for path, status in listed.items():
        mark = marks.get(status.st_ino)
        if mark is not None and (
            mark.stamp == _stamp(status) or _fingerprint(path, mark.offset) == mark.fingerprint
        ):
            found[path] = left.pop(status.st_ino).offset
    for path in [path for path in listed if path not in found]:
        original = ROTATED.sub("", path)
        for inode, mark in left.items():
            if (
                mark.path in (path, original)
                and _fingerprint(path, mark.offset) == mark.fingerprint
            ):
                found[path] = left.pop(inode).offset
                break
        else:
            size = listed[path].st_size
            if (
                original == path
                or original not in listed
                or _fingerprint(original, size) != _fingerprint(path, size)
            ):
                # The file is new, so read it from the start. The condition above excludes a rotated
                # copy whose original has not been truncated yet. If that copy were read too, the
                # same lines would come from both files.
                found[path] = 0
    for mark in left.values():
        if mark.stamp is None:
            raise OSError(
                f"{mark.path} was removed before the stream had read all of it: "
                "keep the source's files for longer"
            )
    return {path: found[path] for path in listed if path in found}


def _list(source: str, single: bool) -> dict[str, os.stat_result]:
    """Return the status of each of the source's files, by path and with the oldest file first.

    A file with several names is listed once. Raises ValueError if a file is compressed.
    """
    if single:
        paths = [
            source,
            *(
                path
                for path in glob.glob(glob.escape(source) + "?*")
                if ROTATED.fullmatch(path[len(source) :])
            ),
        ]
    else:
        paths = glob.glob(
            os.path.join(glob.escape(source), "**") if os.path.isdir(source) else source,
            recursive=True,
        )
    found: dict[int, tuple[str, os.stat_result]] = {}
    for path in sorted(filter(os.path.isfile, paths)):
        if path.endswith(COMPRESSED):
            raise ValueError(
                f"{path} is compressed, and a stream reads plain lines: "
                "name the other files by a pattern"
            )
        with contextlib.suppress(FileNotFoundError):
            status = os.stat(path)
            found.setdefault(status.st_ino, (path, status))
    return dict(sorted(found.values(), key=lambda each: (each[0] == source, each[1].st_mtime_ns)))


def _folder_of(source: str) -> str:
    """Return the folder that contains the source's files, without any wildcards."""
    folder = source if os.path.isdir(source) else os.path.dirname(source)
    while glob.has_magic(folder) and not os.path.isdir(folder):
        folder = os.path.dirname(folder)
    return folder or "."


def _stamp(status: os.stat_result) -> tuple[int, int]:
    return status.st_size, status.st_mtime_ns


def _bytes(path: str, offset: int, size: int) -> bytes:
    with open(path, "rb") as file:
        return os.pread(file.fileno(), max(0, size), offset)


def _fingerprint(path: str, offset: int) -> bytes:
    """Return a hash that identifies the first `offset` bytes of a file by their start and end."""
    size = min(offset, FINGERPRINT_BYTES)
    return hashlib.blake2b(
        _bytes(path, 0, size) + _bytes(path, offset - size, size), digest_size=8
    ).digest()
