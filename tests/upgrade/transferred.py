"""A project whose transfers are recorded in the homes from 0.15.0 on, and the jobs that changed it.

The commands `FETCHED` and `UNFETCHED` were both submitted with the files `SUBMITTED`, and only the
first was downloaded. A shell was sent a later version of one file, and has ended without a
download. `LEFT` is the project after all that.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import shutil
from collections.abc import Iterator, Mapping
from pathlib import Path

from tests.upgrade import old_homes

PROJECT = Path("/tmp/peergrid-old-transfers/project")
"""The record has absolute paths, so the project must be in the same place again."""
SUBMITTED = {
    "history.csv": "run\n",
    "model.txt": "untrained\n",
    "notes.txt": "draft\n",
    "stale.txt": "stale\n",
    "config.txt": "first\n",
    "plot.txt": "empty\n",
}
FETCHED = "echo 1 >> history.csv; echo trained > model.txt"
UNFETCHED = "echo 2 >> history.csv; echo final > notes.txt; rm stale.txt"
HOLD = old_homes.HOLD.with_name("hold-shell")
SHELL = f"echo drawn > plot.txt; echo opened; while [ -e {HOLD} ]; do sleep 0.1; done"
UPLOADED = {"config.txt": "second\n"}
LEFT = SUBMITTED | UPLOADED | {"history.csv": "run\n1\n", "model.txt": "trained\n"}


def write(files: Mapping[str, str]) -> None:
    for name, text in files.items():
        (PROJECT / name).write_text(text)


def read() -> dict[str, str]:
    """Return the contents of all files in the project, by their relative paths."""
    files = filter(Path.is_file, PROJECT.rglob("*"))
    return {str(path.relative_to(PROJECT)): path.read_text() for path in files}


@contextlib.contextmanager
def project(files: Mapping[str, str]) -> Iterator[None]:
    """Create the project with these files, once no other process uses it, and remove it again."""
    with contextlib.suppress(FileExistsError):
        PROJECT.parent.mkdir()
        PROJECT.parent.chmod(0o1777)  # The folder stays, and other users may run the tests too.
    lock = os.open(PROJECT.parent, os.O_RDONLY)
    try:
        fcntl.flock(lock, fcntl.LOCK_EX)
        shutil.rmtree(PROJECT, ignore_errors=True)
        PROJECT.mkdir()
        write(files)
        yield
    finally:
        shutil.rmtree(PROJECT, ignore_errors=True)
        os.close(lock)
