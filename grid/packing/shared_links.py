"""Finds the shared folders that a job needs, because it has links into them or reads them.

Workstations often have a data set under one path, and a project refers to it with a link such as
`data -> /shared/set`. The job gets the same link, even if the submitter lacks the target. It works
on the machines that show the folder to jobs with `--share`, so the job runs only on those.

A link that the job doesn't mention must not hold it up. It is kept only if such a machine is
connected and fits the job, and otherwise counts as not sent.
"""

from __future__ import annotations

import functools
import os
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING

from grid.ipc.advice import contains
from grid.ipc.answers.machines import Members
from grid.packing import file_servers
from grid.packing.submission import Submission
from grid.packing.tarball import FolderSnapshot
from grid.packing.terms import JobOptions
from grid.packing.without import Without
from grid.protocol.job import LINKED_FOLDERS_MAX

if TYPE_CHECKING:
    from grid.packing.auto_files import FileCollector


class SharedLinks:
    """Decides on each link and absolute path. `members` asks the peer, and is called once."""

    def __init__(
        self,
        collector: FileCollector,
        submission: Submission,
        members: Callable[[JobOptions], Members],
    ) -> None:
        self._collector = collector
        self._linked = submission.linked
        self._without = Without(submission.options)
        self._members = functools.cache(lambda: members(submission.options))
        self.targets: dict[str, str] = {}
        """The target of each link that is kept, by the link's absolute path."""

    def keep(self, link: str) -> bool:
        """Keep a link and return True, if it leads out of the project into a shared folder."""
        real_path = os.path.realpath(link)
        is_inside = any(map(Path(real_path).is_relative_to, self._collector.bases))
        if is_inside or any(map(self._without.covers, (link, real_path))):
            return False
        members = self._members()
        shares = members.shares if self.is_mentioned(link) else members.ready_shares
        # The shared path may itself be a link on this machine, so the link's own text comes first.
        written_path = os.path.normpath(os.path.join(os.path.dirname(link), os.readlink(link)))
        for target in written_path, real_path:
            if self._need(target, shares):
                self.targets[link] = target
                return True
        return False

    def is_mentioned(self, link: str) -> bool:
        return os.path.basename(link) in self._collector.words

    def is_visible(self, path: str) -> bool:
        """Return whether some machine shows an absolute path to the job, which then needs that."""
        members = self._members()
        spellings = [path, os.path.realpath(path)] if file_servers.answers(path) else [path]
        return members.shows_all or any(self._need(each, members.shares) for each in spellings)

    def is_trusted(self) -> bool:
        """Return whether all machines that could run the job trust it."""
        return self._members().is_trusted

    def _need(self, path: str, shares: list[str]) -> bool:
        """Make the job need the innermost of `shares` that holds `path`. Return False if none."""
        share = max((each for each in shares if contains(each, path)), key=len, default="")
        if share and share not in self._linked and len(self._linked) < LINKED_FOLDERS_MAX:
            self._linked.append(share)
        return share in self._linked

    def add_to(self, snapshot: FolderSnapshot) -> None:
        """Put the kept links into the tarball."""
        snapshot.links = self.targets
        # A folder that was to be created empty gives way to the link.
        snapshot.folders = {
            folder
            for folder in snapshot.folders
            if self.targets.keys().isdisjoint(map(str, (folder, *folder.parents)))
        }
