"""Finds out how a script has changed or created its output files, where their metadata can't tell.

The script runs in a private copy of the submitted files. When it ends, the peer collects the new
and changed files for download, which it recognizes by their names, sizes and modification times.
That leaves two problems:

1. A program may have edited a submitted file, and kept its size and time. `Origins.edited` finds
   such files by their inode's change time, and compares their bytes with the originals.
2. A file may be new only because the user's version was not submitted. For example, the script
   appends a line to `results.csv`, which exists only on the user's machine. The output file has
   just that line, and downloading it would overwrite all earlier lines. Only the user's machine
   knows whether it has such a file, so `Origins.of` gives it the output file's `Origin`. That
   also tells of a submitted file that has only been appended to, as another job may have too.

Both use the *open log*, a local file that says when the script's copy was made, and how the script
has opened each file (see `grid.platform.open_log`). It is not the job's replicated log.

`root` is the script's copy, and `root_fd` is an open descriptor of that folder. The originals are
in the folder `workspace.setup.code`.
"""

from __future__ import annotations

import os
from collections.abc import Iterable
from contextlib import suppress
from io import FileIO
from pathlib import Path
from typing import TYPE_CHECKING, Final

import trio

from grid.ipc.patterns import upwards
from grid.platform import open_log
from grid.protocol.errors import PeerError
from grid.protocol.job import BlobRef, Origin
from grid.scheduler.output.output_search import Submitted, touched_in
from grid.storage import trees

if TYPE_CHECKING:
    from grid.worker.workspace import Workspace

LOG_BYTES_MAX: Final = 256 << 20
"""The part of a log that is read. It has room for a few entries on each of a million files."""
READ_BYTES: Final = 1 << 20


class Origins:
    """The open log of the script's process, whose copy of the job's folder is `root`."""

    def __init__(self, workspace: Workspace, root: Path) -> None:
        """Read the log, which blocks. A missing log counts as empty."""
        self._workspace = workspace
        data = b""
        log = Path(open_log.path_for(str(root))).relative_to(workspace.folder)
        with suppress(FileNotFoundError), open_below(workspace.folder, str(log)) as file:
            data = file.read(min(LOG_BYTES_MAX, os.fstat(file.fileno()).st_size))
        # The entry `BEGAN` is written when the script starts, so only the beginning is searched.
        number_by_kind = {entry.kind: entry.number for entry in open_log.parse(data[:READ_BYTES])}
        self._began_ns = number_by_kind.get(open_log.BEGAN)
        """The time at which the script's copy was complete, or None if the log doesn't say."""
        # Every entry ends in NUL. This search spares parsing a long log once more.
        self.has_failed = b"\0" + open_log.Entry(open_log.FAILED).encode() in data
        """True if the script knew that the grid had made it fail."""
        self._origin_by_name = open_log.origins(open_log.parse(data))
        self._size_before_appends = open_log.appends(open_log.parse(data))
        self._removed: set[str] = set()

    def note_removed(self, names: Iterable[str]) -> None:
        """Note the unsent paths that the job has removed. The log lacks the removals by tasks."""
        self._removed.update(names)

    def of(self, name: str, submitted_states: Submitted) -> Origin:
        """Return the way in which the job has written a regular file."""
        # Another size would mean that a program has overwritten the file first.
        if (old := submitted_states.get(name)) and self._size_before_appends.get(name) == old.size:
            return Origin.APPENDED_TO_SENT
        # If the log doesn't name the file, `KEPT` is the safe guess.
        logged = self._origin_by_name.get(name, open_log.KEPT)
        if logged not in (open_log.CONTINUED, open_log.KEPT):
            return Origin.OVERWRITTEN
        # The script has seen the user's version of a submitted file, or has removed that version.
        is_removed = self._removed and not self._removed.isdisjoint(upwards(name))
        if is_removed or os.path.lexists(os.path.join(self._workspace.setup.code, name)):
            return Origin.OVERWRITTEN
        if logged == open_log.CONTINUED:
            return Origin.BEGUN_BY_APPENDING
        has_appended = name in self._size_before_appends
        return Origin.CREATED_THEN_APPENDED if has_appended else Origin.MAY_HAVE_BUILT_ON

    async def edited(self, root_fd: int, submitted_states: Submitted) -> set[str]:
        """Return the submitted files whose contents have changed, but not their size or time."""
        if self._began_ns is None:
            return set()
        touched = await trio.to_thread.run_sync(
            touched_in, root_fd, submitted_states, self._began_ns
        )
        return {name for name in touched if not await self._is_as_submitted(root_fd, name)}

    async def _is_as_submitted(self, root_fd: int, name: str) -> bool:
        """Return True if a file certainly has the contents with which it was submitted.

        The submitted contents are found in one of three ways. Any error gives False.
        """
        data = self._workspace.data
        stubs = self._workspace.stubs
        original = os.path.join(self._workspace.setup.code, name)
        with suppress(OSError, PeerError), open_below(root_fd, name) as file:
            # 1. The file is a stub, a placeholder whose content was never downloaded. It is
            # unchanged if it stands for the same part of the same blob as the original.
            if stubs is not None and (content := stubs.content_of(file.fileno())):
                return content == stubs.content_of(original)
            # 2. The file came with the job's code, and not as an input. Compare with the original.
            if data.inputs is None or (submitted := data.inputs.placed.get(original)) is None:
                return await trio.to_thread.run_sync(_are_equal, file, Path(original), 0)
            # 3. The file is an input. Its original may be the very inode that was edited, so we
            # compare with its pack, the blob in which it was uploaded. `briefly` fetches that blob,
            # and protects it from eviction during the block.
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
    """Return True if the content of `file` appears in the file `original` at `offset`."""
    with original.open("rb") as other:
        other.seek(offset)
        while data := file.read(READ_BYTES):
            if other.read(len(data)) != data:
                return False
    return True
