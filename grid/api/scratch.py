"""`grid.scratch`: files that are neither input nor output, on the disk that holds the peer's blobs.

A task's scratch files are removed when a later task of its worker asks for one, so that tasks which
use none pay nothing. The script's stay until the job ends.
"""

from __future__ import annotations

import os
import shutil
import threading
from pathlib import Path

from grid.api.current import current

_lock = threading.Lock()
_folders: dict[tuple[int, int, int], list[str]] = {}
"""In a worker: those of the last task that had any."""


def scratch(name: str = "scratch") -> Path:
    """Return a new path for a temporary file or folder of this name. No other call returns the same.

    What is written there lasts as long as the calling task, or script, and never becomes output.
    `grid.store(path, move=True)` takes it without copying. Raises ValueError if `name` has a "/".
    """
    if name in ("", ".", "..") or "/" in name:
        raise ValueError(f"{name!r} is no name for a scratch file: give one without a folder, such as 'part.parquet'")
    session = current()
    folder = session.requests.spool_path()
    os.mkdir(folder)
    if session.worker:
        with _lock:
            if _folders and session.task not in _folders:
                for old in _folders.popitem()[1]:
                    shutil.rmtree(old, ignore_errors=True)
            _folders.setdefault(session.task, []).append(folder)
    return Path(folder, name)
