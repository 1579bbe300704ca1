"""Keeps one copy on the disk of each file that several environments have in common.

Jobs that differ in one small package each get an environment with all their large packages. After a
build, we therefore replace each of its files with a hard link to a file that is named by its hash.

No job or build can reach another environment through such a link. We hash the bytes ourselves,
after the build's last process has ended, and a finished environment is never writable in a sandbox.
"""

from __future__ import annotations

import contextlib
import os
import stat
from pathlib import Path
from typing import Final

from blake3 import blake3

FOLDER: Final = "shared-files"
"""The subfolder of a cache folder that holds the files under their hashes."""


def link(venv: Path, store: Path) -> None:
    """Link the files of a finished, read-only environment with those in `store`.

    A file stays as it is if it can't be linked, or if uv has already linked it to its own cache.
    """
    store.mkdir(exist_ok=True)
    for parent, _, names in os.walk(venv):
        mode = os.stat(parent).st_mode
        os.chmod(parent, mode | stat.S_IWUSR)
        for name in names:
            with contextlib.suppress(OSError):
                _link_file(os.path.join(parent, name), store)
        os.chmod(parent, mode)


def _link_file(path: str, store: Path) -> None:
    status = os.lstat(path)
    if not stat.S_ISREG(status.st_mode) or status.st_nlink > 1 or not status.st_size:
        return
    shared = store / f"{blake3().update_mmap(path).hexdigest()}-{status.st_mode:o}"
    try:
        os.link(path, shared)
    except FileExistsError:
        # The spare name lies outside the environment, where no package can have taken it.
        spare = store / "spare"
        spare.unlink(missing_ok=True)
        os.link(shared, spare)
        os.replace(spare, path)
