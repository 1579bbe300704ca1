"""Detects output files that the script has edited in place or appended to.

Two things can't be seen from a file's name, size and time when the script has ended:

- A submitted file may have been edited by a program that kept its size and its time.
- A new file may have been begun by appending. If the user has a file of that name, which was not
  sent, the download must not replace it. Only the user's machine knows that, so the output file is
  marked (see `grid.protocol.job.APPENDED_UNSEEN`).

For example, a script appends a line to `results.csv`, which was not sent with the job. The output
file has only that line, and would overwrite all earlier lines on the user's machine.

The script's process keeps a log of when it began and how it opened files, which serves both checks
(see `grid.platform.open_log`). That is a local file, not the job's replicated log.

In this file, `workspace` is the job's workspace on this machine, `root` is a process's copy of the
job's folder, and `root_fd` is an open file descriptor of `root`.
"""

from __future__ import annotations

import os
import stat
from contextlib import suppress
from io import FileIO
from pathlib import Path
from typing import TYPE_CHECKING, Final

import trio

from grid.platform import open_log
from grid.protocol.errors import PeerError
from grid.protocol.job import APPENDED_UNSEEN, MAYBE_UNSEEN, BlobRef
from grid.scheduler.output.output_search import Submitted, touched_in
from grid.storage import trees

if TYPE_CHECKING:
    from grid.worker.workspace import Workspace

LOG_BYTES_MAX: Final = 256 << 20
"""The part of a log that is read. It has room for a few entries on each of a million files."""
READ_BYTES: Final = 1 << 20
_MARKS: Final = {open_log.CONTINUED: APPENDED_UNSEEN, open_log.KEPT: MAYBE_UNSEEN}


class Origins:
    """The log of the script's process, whose copy of the job's folder is `root`."""

    def __init__(self, workspace: Workspace, root: Path) -> None:
        """Read the log, which blocks. A missing log counts as empty."""
        self._workspace = workspace
        data = b""
        log = Path(open_log.path_for(str(root))).relative_to(workspace.folder)
        with suppress(FileNotFoundError), open_below(workspace.folder, str(log)) as file:
            data = file.read(min(LOG_BYTES_MAX, os.fstat(file.fileno()).st_size))
        number_by_kind = {entry.kind: entry.number for entry in open_log.parse(data[:READ_BYTES])}
        self._began_ns = number_by_kind.get(open_log.BEGAN)
        self._origin_by_name = open_log.origins(open_log.parse(data))

    def mode_of(self, name: str, mode: int) -> int:
        """Return the value of `OutputFile.mode` for the output file with this name and mode."""
        if not stat.S_ISREG(mode):
            return mode
        # The marks are stored in mode bits, so the file's own values of those bits are cleared.
        mode &= ~(stat.S_ISUID | APPENDED_UNSEEN | MAYBE_UNSEEN)
        mark = _MARKS.get(self._origin_by_name.get(name, open_log.KEPT), 0)
        if mark and not os.path.lexists(os.path.join(self._workspace.setup.code, name)):
            mode |= mark
        return mode

    async def edited(self, root_fd: int, submitted_states: Submitted) -> set[str]:
        """Return the submitted files whose contents have changed without their size or time."""
        if self._began_ns is None:
            return set()
        touched = await trio.to_thread.run_sync(
            touched_in, root_fd, submitted_states, self._began_ns
        )
        return {name for name in touched if not await self._is_as_submitted(root_fd, name)}

    async def _is_as_submitted(self, root_fd: int, name: str) -> bool:
        """Return True if a file certainly has the contents with which it was submitted."""
        data = self._workspace.data
        stubs = self._workspace.stubs
        original = os.path.join(self._workspace.setup.code, name)
        with suppress(OSError, PeerError), open_below(root_fd, name) as file:
            # A stub is a placeholder that names a blob, so comparing the names is enough.
            if stubs is not None and (content := stubs.content_of(file.fileno())):
                return content == stubs.content_of(original)
            if data.inputs is None or (submitted := data.inputs.placed.get(original)) is None:
                return await trio.to_thread.run_sync(_are_equal, file, Path(original), 0)
            # The extracted input may be the very file that was edited, so its pack is read.
            pack = data.inputs.manifest.packs[submitted.pack]
            if os.fstat(file.fileno()).st_size == submitted.size:
                async with data.briefly(BlobRef(pack.blob, pack.size)) as path:
                    return await trio.to_thread.run_sync(_are_equal, file, path, submitted.offset)
        return False


def open_below(base: Path | int, name: str) -> FileIO:
    """Open a regular file below a folder, without following a link. Raises OSError."""
    with trees.opened(base, os.path.dirname(name)) as folder:
        return trees.open_file(folder, os.path.basename(name))


def _are_equal(file: FileIO, original: Path, offset: int) -> bool:
    """Return True if the file at `original` has all bytes of an open file, from `offset` on."""
    with original.open("rb") as other:
        other.seek(offset)
        while data := file.read(READ_BYTES):
            if other.read(len(data)) != data:
                return False
    return True
