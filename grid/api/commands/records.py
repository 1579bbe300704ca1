"""Records in the folder of a job with `--in-place` which of its commands have begun and finished.

With `--in-place`, commands work directly in a folder that the machines share, as over NFS, so
running one twice would repeat its effects.

The job's log knows which commands have finished, but after a network partition or a power cut, the
job may go on from a log that lacks the latest of them. The shared folder is the same whichever log
survives. Each command therefore has a file, named after its position, in a subfolder that the grid
keeps there for the job (the marker folder):

- The file is created, empty, before the command starts.
- It gets the command's result once the command's own files are safely on the disk.

A task that finds a result returns it, and runs nothing. A task that finds an empty or torn file
can't tell whether the command finished. It runs its command again, and says so. No two machines
work on one command at once (see `grid.worker.in_place`), so these files need no locks.
"""

from __future__ import annotations

import os
from collections import deque
from contextlib import suppress
from io import BufferedWriter, FileIO
from os import replace, unlink  # These names bypass the grid's slow patches of `os`.
from typing import Final

from grid import msgpack
from grid.api.commands import plan, process, task
from grid.api.errors import GridError
from grid.api.folders import outside_writes
from grid.api.session.current import current
from grid.ipc import patterns
from grid.platform import nfs

OUTPUT_BYTES_MAX: Final = 16 << 20
"""A command with more output than this gets no result in its file. It stays finished only for as
long as the job's log has it.
"""
_DECODER: Final[msgpack.Decoder[process.Ended]] = msgpack.Decoder(process.Ended)

finished: deque[tuple[str, str, process.Ended]] = deque()
"""The commands that have ended but are not recorded yet, as (file's path, description, result).

Before the worker sends results, it flushes the commands' own files to the disk, and calls `write`.
"""


def run(settings: plan.Settings, is_serial: bool, line: str) -> task.Result:
    """Do what `task.run` does, unless the command has finished before.

    `is_serial` is True if each command starts after the previous one, and so may read its files.
    """
    session = current()
    folder = session.setup.workdir
    marker = patterns.marker_name(session.setup.job)
    # `session.task` is (stage, index), and the index is the command's position in the job.
    path = os.path.join(folder, marker, patterns.RECORDS, str(session.task[1]))
    description = f"the item {plan.read_call(line).item!r}" if settings.has_items else "the command"
    is_in_doubt = False
    try:
        # Unlike a lookup, an exclusive creation is never answered from an NFS client's cache.
        _create(path, b"")
    except FileExistsError:
        with FileIO(path) as file, suppress(ValueError):
            ended = _DECODER.decode(file.readall())
            task.report_system()
            return task.Result(ended)
        is_in_doubt = not session.setup.is_resumable
    if is_serial:
        # Refresh the NFS caches, so that the previous command's files are visible.
        nfs.refresh(folder, patterns.MARKER_PREFIX)
    try:
        result = task.run(settings, line)
    except GridError:
        # The command has failed and has retries left, so there is no doubt about it.
        unlink(path)
        raise
    if is_in_doubt:
        notice = (
            f"{description} was run again, because it was not known to have finished: "
            "if it appends to files, check them for repeated data"
        )
        result = result._replace(ended=_with_notice(result.ended, notice))
    if not result.ended.is_unfinished:
        finished.append((path, description, result.ended))
    return result


def _with_notice(ended: process.Ended, notice: str) -> process.Ended:
    """Add a line to a result's stderr, which is the only one that becomes part of the job's."""
    text = bytes(ended.err)
    if text and not text.endswith(b"\n"):
        text += b"\n"
    return ended._replace(err=text + f"grid: {notice}\n".encode())


def write(count: int) -> None:
    """Write the results of the first `count` finished commands, whose files are on the disk."""
    for _ in range(count):
        path, description, ended = finished.popleft()
        if len(ended.out) + len(ended.err) > OUTPUT_BYTES_MAX:
            continue
        # A recorded result is read only if the original was lost, so the note speaks of the past.
        if outside_writes.current.has_left_files:
            loss_note = (
                "but any files that it left in /tmp or ~ were lost with its machine: "
                "if you need them, submit it again"
            )
            ended = _with_notice(ended, f"{description} had finished before, {loss_note}")
        # Without its result, a command is merely in doubt.
        with suppress(OSError):
            # The file may belong to the user of another machine, so it is replaced and not written.
            _create(
                temporary_path := f"{path}.{os.urandom(4).hex()}", msgpack.Encoder().encode(ended)
            )
            replace(temporary_path, path)


def _create(path: str, content: bytes) -> None:
    with BufferedWriter(FileIO(path, "x")) as file:
        file.write(content)
        # The peers of other users must be able to read the file, whatever the job's umask is.
        with suppress(PermissionError):
            os.fchmod(file.fileno(), 0o644)
