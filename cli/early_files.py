"""Remembers which files in a folder `grid result --now` has written.

Those may be replaced by a later download, whereas the user's own files are protected. The record
is a hidden file in the folder. It has the size and time of each file, so one that the user has
edited since counts as theirs.
"""

from __future__ import annotations

import json
import os
from collections.abc import Iterable
from contextlib import suppress

from cli.destination import STAGING_PREFIX, is_as_old, written_whole
from grid.ipc.answers.following import File


class EarlyFiles:
    """The record of `job` in the folder `into`. Names are relative to that folder."""

    def __init__(self, job: str, into: str) -> None:
        self._into = into
        self._path = os.path.join(into, f"{STAGING_PREFIX}{job[:16]}.json")
        self.versions: dict[str, list[tuple[int, int]]] = {}
        """The sizes and times that each file may have."""
        with suppress(OSError, ValueError), open(self._path) as record:
            self.versions = json.load(record)

    def version(self, name: str) -> tuple[int, int] | None:
        """Return the size and time that the job gave a file, or None if it is not the job's."""
        for size, time_ns in self.versions.get(name, ()):
            with suppress(OSError):
                status = os.lstat(os.path.join(self._into, name))
                if status.st_size == size and is_as_old(status, time_ns):
                    return size, time_ns
        return None

    def expect(self, files: Iterable[File]) -> None:
        """Record files before they are written, in case that is interrupted. Raises OSError."""
        for file in files:
            new = (file.size, file.time_ns or 0)
            old = self.version(file.name)
            self.versions[file.name] = [new, old] if old else [new]
        os.makedirs(self._into, exist_ok=True)
        with written_whole(self._path) as record:
            record.write(json.dumps(self.versions).encode())

    def remove(self) -> None:
        """Delete the record, if there is one."""
        with suppress(OSError):
            os.unlink(self._path)
