"""Finds the symbolic links that a job keeps, because a member of the grid shares their targets.

Workstations often have a data set under one path, and a project refers to it with a link such as
`data -> /shared/set`. The job gets the same link, even if the submitter lacks the target. It works
on the machines that show the folder to jobs with `--share`, which the job therefore prefers.
"""

from __future__ import annotations

import functools
import os
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path

from grid.packing.submission import Submission
from grid.packing.tarball import FolderSnapshot
from grid.protocol.job import LINKED_FOLDERS_MAX


class SharedLinks:
    """Decides on each link. `shares` returns the members' shared folders, and is called once."""

    def __init__(self, bases: Sequence[Path], shares: Callable[[], Iterable[str]]) -> None:
        self._bases = bases
        self._shares = functools.cache(lambda: sorted(shares(), key=len, reverse=True))
        self.targets: dict[str, str] = {}
        """The target of each link that is kept. Both paths are absolute."""
        self._folders: set[str] = set()

    def keep(self, link: str) -> bool:
        """Keep a link and return True, if it leads out of the project into a shared folder."""
        real_path = os.path.realpath(link)
        if any(map(Path(real_path).is_relative_to, self._bases)):
            return False
        # The shared path may itself be a link on this machine, so the link's own text comes first.
        written_path = os.path.normpath(os.path.join(os.path.dirname(link), os.readlink(link)))
        for target in written_path, real_path:
            for share in self._shares():
                has_room = len(self._folders | {share}) <= LINKED_FOLDERS_MAX
                if f"{target}/".startswith(f"{share}/") and has_room:
                    self._folders.add(share)
                    self.targets[link] = target
                    return True
        return False

    def add_to(self, snapshot: FolderSnapshot, submission: Submission) -> None:
        """Put the kept links into the tarball, and their shared folders into `submission`."""
        if not self.targets:
            return
        snapshot.links = self.targets
        # A folder that was to be created empty gives way to the link.
        snapshot.folders = {
            folder
            for folder in snapshot.folders
            if self.targets.keys().isdisjoint(map(str, (folder, *folder.parents)))
        }
        submission.linked = sorted(self._folders)
