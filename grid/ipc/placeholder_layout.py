"""Lays out the placeholders for a job's unsent files. Both the peer and its children do that."""

from __future__ import annotations

import contextlib
import os
import resource
from collections.abc import Iterable
from os import access, listdir, mkdir  # These are the functions without the grid's patches.
from typing import Final

from grid.ipc import patterns, project_listing, wire
from grid.ipc.project_listing import Listing, Unsent
from grid.platform import placeholders

SHARED: Final = "unsent"
"""The workspace's folder with the placeholders that all workers' overlays share, if it exists."""


def are_wanted(setup: wire.Setup) -> bool:
    """Return True if the process with this setup runs the user's code beside unsent files.

    A shell gets none, because an open would end it.
    """
    is_users = setup.kind is wire.JobKind.SCRIPT or setup.role == "worker"
    is_copy = bool(setup.base_snapshot) and not (setup.in_place or setup.is_shell)
    return is_users and is_copy and bool(project_listing.read(setup.unsent).count)


def complete(folder: str, listing: Listing, base_snapshot: str) -> None:
    """Create all placeholders that `folder` lacks. Raises OSError."""
    for name in listing.with_unsent:
        present: set[str] = set()
        with contextlib.suppress(FileNotFoundError, NotADirectoryError):
            present.update(listdir(f"{folder}/{name}"))
        if lacked := listing.folder(name).keys() - present:
            unsent = listing.unsent_in([name])
            missing = (each for each in unsent if each[0].rpartition("/")[2] in lacked)
            create(folder, missing, base_snapshot)


def create(folder: str, unsent: Iterable[tuple[str, Unsent]], base_snapshot: str) -> None:
    """Create placeholders below `folder`, and the folders that they need. Raises OSError.

    A name that `base_snapshot` has is left out, as is one that an earlier step has removed.
    """
    marks = f"{base_snapshot}/{patterns.MARKS}"
    has_marks = access(marks, os.F_OK)
    size_max, _ = resource.getrlimit(resource.RLIMIT_FSIZE)
    parents: set[str] = set()
    for name, entry in unsent:
        is_removed = has_marks and any(
            access(f"{marks}/{each}/{patterns.REMOVAL_MARK}", os.F_OK)
            for each in patterns.upwards(name)
        )
        if is_removed or access(f"{base_snapshot}/{name}", os.F_OK):
            continue
        with contextlib.suppress(FileExistsError, NotADirectoryError):
            if (parent := name.rpartition("/")[0]) not in parents:
                os.makedirs(f"{folder}/{parent}", exist_ok=True)
                parents.add(parent)
            if entry.is_folder:
                mkdir(f"{folder}/{name}")
            else:
                # The peer has made the larger ones, unless a task has removed them since.
                size = entry.size if size_max < 0 else min(entry.size, size_max)
                placeholders.create(folder, name, entry.mode, size, entry.time_ns)
