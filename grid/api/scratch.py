"""`grid.scratch`: files that are neither input nor output, on the disk that holds the peer's blobs.

A task's scratch files are removed when a later task of its worker asks for one, so that tasks which
use none pay nothing; a new worker removes those of dead ones. The script's stay until the job
ends.
"""

from __future__ import annotations

import os
import shutil
import threading
from pathlib import Path

from grid.api.session.current import current

_lock = threading.Lock()
_task: tuple[int, int, int] | None = None
"""In a worker: the last one that had scratch files."""


def scratch(name: str = "scratch") -> Path:
    """Return a new path for a temporary file or folder of this name. No other call returns the
    same.

    What is written there lasts as long as the calling task, or script, and never becomes output.
    `grid.store(path, move=True)` takes it without copying. Raises ValueError if `name` has a "/".
    """
    if name in ("", ".", "..") or "/" in name:
        raise ValueError(
            f"{name!r} is no name for a scratch file: give one without a folder, such as 'part.parquet'"
        )
    global _task
    session = current()
    # A job may have two sandboxes, and process ids mean something only within one.
    root = Path(
        session.setup.spool, "scratch", session.setup.walls.id if session.setup.walls else ""
    )
    # which workers in a sandbox may not see
    own = root / (str(os.getpid()) if session.worker else "script")
    with _lock:
        if session.worker and session.task != _task:
            ended = (
                [folder for folder in root.glob("[0-9]*") if not _lives(int(folder.name))]
                if _task is None
                else []
            )
            for folder in (*own.glob("*"), *ended):
                shutil.rmtree(folder, ignore_errors=True)
            _task = session.task
        # tempfile would import random, which each task must then seed
        folder = own / os.urandom(8).hex()
        folder.mkdir(parents=True)
        return folder / name


def _lives(pid: int) -> bool:
    try:
        os.kill(pid, 0)
    except OSError:  # or the number is another user's by now
        return False
    return True
