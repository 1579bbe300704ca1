"""Finds the files that an actor leaves in its copy of the job's folder.

A task's files travel with its result, and are merged in the order of the calls. An actor has no
result, and a snapshot of it holds no files. Nobody would see such a file, and a rebuilt actor would
lack it, so the job must fail.

The script's logging handlers are an exception, because the actor inherits them unasked. The lines
that it logs to their files are copied to stderr.
"""

from __future__ import annotations

import os
import re
import sys
from typing import Final

from grid.api.folders import changes, log_files
from grid.api.folders.changes import State
from grid.api.folders.folder import Folder

ROTATED_SUFFIX: Final = re.compile(r"\.[\d_-]+$")
"""Matches the number or date that a rotating handler adds to the name of a full log."""


class OwnFiles:
    """Follows the changes that an actor makes to a worker's folder."""

    def __init__(self, job_folder: Folder) -> None:
        self._folder = job_folder
        self._copied_bytes: dict[int, int] = {}
        """The size up to which each log needs no copying, by its inode, which a rotation keeps."""

    def changed(self) -> list[str]:
        """Return the paths of the files that have changed since the last call, except logs."""
        copy = self._folder.copy
        changed = self._folder.newly_changed()
        logs = log_files.find(copy.root) if changed else ()
        paths = []
        # In reverse order, `run.log.1` precedes `run.log`, which has the newer lines.
        for name, state in sorted(changed.items(), reverse=True):
            log = name if name in logs else ROTATED_SUFFIX.sub("", name)
            if log in logs:
                if state is not None:
                    self._copy_log(name, state, self._folder.base_state(log))
            elif state is None or not state.is_folder:
                paths.append(os.path.relpath(copy.path(name)))
        return sorted(paths)

    def _copy_log(self, name: str, state: State, base: State | None) -> None:
        if base is not None:
            self._copied_bytes.setdefault(base.inode, base.size)
        start = self._copied_bytes.get(state.inode, 0)
        # A file that has shrunk was truncated, or is a new one with the inode of a removed one.
        start = start if start <= state.size else 0
        lines = bytes(changes.read(self._folder.copy.path(name), start))
        self._copied_bytes[state.inode] = start + len(lines)
        print(lines.decode(errors="replace"), end="", file=sys.stderr, flush=True)
