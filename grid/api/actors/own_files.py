"""Finds the files that an actor leaves in its copy of the job's folder.

A task's files travel with its result, and are merged in the order of the calls. An actor has no
result, and a snapshot of it holds no files. Nobody would see such a file, and a rebuilt actor would
lack it, so the job must fail.

The script's logging handlers are an exception, because the actor inherits them unasked. The lines
that it logs to their files are copied to stderr.
"""

from __future__ import annotations

import os
import sys

from grid.api.folders import changes, log_files
from grid.api.folders.folder import Folder


class OwnFiles:
    """Follows the changes that an actor makes to a worker's folder."""

    def __init__(self, job_folder: Folder) -> None:
        self._folder = job_folder
        self._copied_bytes: dict[str, int] = {}
        """The size up to which each log needs no copying, by its name."""

    def changed(self) -> list[str]:
        """Return the paths of the files that have changed since the last call, except logs."""
        copy = self._folder.copy
        if copy.quiet() and not copy.since_task:
            return []
        changed = self._folder.changed()
        # The actor's task never ends, so nothing else would drop these events.
        copy.since_task.clear()
        logs = log_files.find(copy.root)
        paths = []
        for name, state in changed.items():
            if name in logs and state is not None:
                self._copy_log(name)
            elif state is None or not state.is_folder:
                paths.append(os.path.relpath(copy.path(name)))
        return paths

    def _copy_log(self, name: str) -> None:
        base = self._folder.base_state(name)
        start = self._copied_bytes.get(name, base.size if base else 0)
        lines = bytes(changes.read(self._folder.copy.path(name), start))
        self._copied_bytes[name] = start + len(lines)
        print(lines.decode(errors="replace"), end="", file=sys.stderr, flush=True)
