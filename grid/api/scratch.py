"""`grid.scratch`, which gives scripts and tasks paths for temporary files.

Scratch files are neither input nor output of the job. They are on the same disk as the files that
the grid stores, so `grid.store` can store a scratch file just by renaming it.

Cleaning up after every task would slow down the many tasks that have no scratch files. A task's
files therefore stay until a later task calls `scratch` in the same worker process. The first call
in a worker also removes the files of dead workers. The script's own scratch files stay until the
job ends.
"""

from __future__ import annotations

import os
import shutil
import threading
from pathlib import Path

from grid.api.session.current import current

_lock = threading.Lock()
_task: tuple[int, int, int] | None = None
"""The last task of this worker that called `scratch`."""


def scratch(name: str = "scratch") -> Path:
    """Return a new path for a temporary file or folder called `name`.

    The path is in a new, empty folder, so no other call returns the same path. Whatever you write
    there lasts as long as the calling task or script, and never becomes output of the job.
    `grid.store(path, move=True)` stores such a file without copying it.

        path = grid.scratch("part.csv")
        path.write_text(rows)
        stored = grid.store(path, move=True)

    Raises `ValueError` if `name` is empty, is `.` or `..`, or contains a slash.
    """
    if name in ("", ".", "..") or "/" in name:
        raise ValueError(
            f"{name!r} is not a valid name for a scratch file: "
            "give a name without a folder, such as 'part.parquet'"
        )
    global _task
    session = current()
    # A job may have two sandboxes on one machine, and a process id is meaningful only within its
    # sandbox, so each sandbox has its own folder.
    setup = session.setup
    root = Path(setup.scratch or setup.spool, "scratch", setup.sandbox.id if setup.sandbox else "")
    # The script's scratch folder is not named after the script's process id. Sandboxed workers
    # might be unable to see that process, and would then remove the folder as if it belonged to a
    # dead worker.
    process_folder = root / (str(os.getpid()) if session.worker else "script")
    with _lock:
        if session.worker and session.task != _task:
            orphaned_folders = (
                [folder for folder in root.glob("[0-9]*") if not _lives(int(folder.name))]
                if _task is None
                else []
            )
            for folder in (*process_folder.glob("*"), *orphaned_folders):
                shutil.rmtree(folder, ignore_errors=True)
            _task = session.task
        # We avoid `tempfile` because it imports `random`. Once `random` is imported, the worker has
        # to seed it before every task, which costs time.
        folder = process_folder / os.urandom(8).hex()
        folder.mkdir(parents=True)
        return folder / name


def _lives(pid: int) -> bool:
    try:
        os.kill(pid, 0)
    # The process is gone, or its id has been reused by another user's process.
    except OSError:
        return False
    return True
