"""Gives a resumable program's folder the same path in every attempt, on every machine.

Programs write absolute paths into their checkpoints. Lightning even forgets its best model if the
path of its folder has changed. A link would not do, because programs resolve links.

Every sandbox shows the workers' folders below `overlays.UPPER`, in addition to their real place.
While the program runs, the worker's folder is renamed after the command, and is entered there. A
link under its old name serves the rest of the worker. Without a sandbox, the path still depends on
the machine.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator
from os import rename, scandir, symlink, unlink  # These names bypass the grid's hooks.

from grid.api.folders import changes
from grid.api.folders.folder import Folder
from grid.ipc import patterns, wire
from grid.platform import overlays
from grid.platform.notifications import READ


def _links_below(root: str) -> list[str]:
    """Return the paths of the symbolic links. Unlike a scan, this examines no other file."""
    links, folders = [], [root]
    for folder in folders:
        with contextlib.suppress(FileNotFoundError, NotADirectoryError), scandir(folder) as entries:
            for entry in entries:
                if entry.is_symlink():
                    links.append(entry.path)
                elif entry.is_dir():
                    folders.append(entry.path)
    return links


@contextlib.contextmanager
def lasting_path(folder: Folder, setup: wire.Setup, position: int) -> Iterator[str]:
    """Move the worker's folder for the `with` block, and yield its path there. Raises OSError."""
    old_path = folder.copy.root
    parent = overlays.UPPER if setup.sandbox else os.path.realpath(os.path.dirname(old_path))
    path = f"{parent}/{patterns.command_folder(position)}"
    current_path = f"{parent}/{os.path.basename(old_path)}"
    # The folder of an attempt that was killed may still be there.
    changes.remove(path)
    rename(current_path, path)
    symlink(path, old_path)
    os.chdir(path + setup.workdir.removeprefix(old_path))
    if setup.sandbox:
        # Programs rename their temporary files into the folder, which works only within a mount.
        os.environ["TMPDIR"] = f"{parent}/{patterns.TEMPORARY_FOLDER}"
    try:
        yield path
        for link in _links_below(path):
            # A link to an absolute path in the folder would lead nowhere on the user's machine.
            if os.readlink(link).startswith(f"{path}/"):
                name, target = link.removeprefix(f"{path}/"), changes.target_of(link, path)
                changes.make(path, changes.Change(name, changes.LINK, data=target))
    finally:
        unlink(old_path)
        rename(path, current_path)
        os.chdir(setup.workdir if os.path.isdir(setup.workdir) else old_path)
        # The snapshots have listed and read the files, which must not count as the program's doing.
        folder.copy.poll(ignored=READ)
        folder.copy.watch.listings.found.clear()
