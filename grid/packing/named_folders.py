"""Lists the files of the folders that an argument, an item or `--file` names.

A program that is given a folder may read all of it, as `tar` and `rsync` do, and nobody can see
that it misses a dotfile. Such a folder is therefore sent with its dotfiles, at any depth.

All members can read what is sent, so these are *withheld*, and named to the user: version control,
caches, environments, peers' homes, and the dotfiles that hold credentials, that Git ignores or
filters, or that are links out of their folder.

The working folder and those above it hold the user's own settings. They get no dotfiles this way.
"""

from __future__ import annotations

import functools
import os
from collections.abc import Container, Iterator
from pathlib import Path
from typing import TYPE_CHECKING

from grid.ipc import advice, patterns
from grid.ipc.phrases import first_few
from grid.packing import dotfiles, repositories, tarball, unsent
from grid.packing.terms import JobOptions, Notes, OrderedSet
from grid.packing.without import Without

if TYPE_CHECKING:
    from grid.packing.auto_files import FileCollector


class NamedFolders:
    """Walks the named folders of one job, and remembers what it has withheld."""

    def __init__(self, options: JobOptions) -> None:
        self._without = Without(options)
        self._kept_out_of_git = functools.cache(repositories.ignored_or_filtered)
        self._withheld: OrderedSet = {}

    def walk(
        self, folder: str, skipped: patterns.Skipped | None = None
    ) -> Iterator[tuple[str, os.DirEntry[str]]]:
        """Do what `patterns.walk` does, but with the folder's dotfiles. Raises PackError."""
        if advice.contains(os.path.abspath(folder), os.getcwd()):
            found = patterns.walk(folder, skipped)
        else:
            found = patterns.walk(folder, skipped, admits=self._admits)
        return (each for each in found if not self._without.covers(os.path.abspath(each[1])))

    def complete(self, collector: FileCollector, folders: Container[Path]) -> None:
        """Add their dotfiles to the collector's groups for these folders. Raises PackError."""
        for group in collector.groups.values():
            folder = group.path.removesuffix("/**")
            if group.files is not None and Path(folder) in folders:
                # The collector follows no link out of a folder, so neither does this.
                group.files |= tarball.sizes_of(
                    entry.path
                    for name, entry in self.walk(folder)
                    if patterns.is_hidden(name, is_file=True) and _leads_into(folder, entry.path)
                    if collector.gate.admits(entry.path)
                )

    def notes(self, collector: FileCollector, scan: unsent.Scan) -> Notes:
        """Name what this walk and the gate have withheld, unless it is sent after all.

        Call this before `scan.write`, which marks the secrets.
        """
        secrets = [*filter(scan.lacks, collector.gate.withheld)]
        collector.withheld += secrets
        paths = [path for path in self._withheld if unsent.is_private(path) or scan.lacks(path)]
        names = first_few([*map(os.path.relpath, paths)], dotfiles.NAMES_MAX)
        reason = "they may hold secrets, belong to tools, or are ignored by Git"
        notes = [f"not sent with their folder, as {reason}: {names}"] if paths else []
        return notes + dotfiles.about_withheld(secrets)

    def _admits(self, name: str, entry: os.DirEntry[str]) -> bool:
        """Return whether an entry is sent. `name` is its path below the named folder."""
        # This shortcut spares the ordinary files of a large data set a system call.
        if "/." not in f"/{name}" and entry.is_file(follow_symlinks=False):
            return True
        is_hidden = patterns.is_hidden(name, os.path.isfile(entry))
        path = os.path.abspath(entry)
        if is_hidden and self._without.covers(path):
            return False
        is_tools_own = unsent.TOOLS_OWN.fullmatch(entry.name) or unsent.is_private(path)
        if is_tools_own or (is_hidden and self._may_be_private(path)):
            self._withheld[path] = None
            return False
        return True

    def _may_be_private(self, path: str) -> bool:
        if advice.is_secret_name(path) or not _leads_into(os.path.dirname(path), path):
            return True
        real = Path(os.path.realpath(path))
        repository = repositories.root_of(real.parent)
        kept_out = self._kept_out_of_git(repository) if repository else set()
        return not kept_out.isdisjoint([real, *real.parents]) or not os.access(path, os.R_OK)


def _leads_into(folder: str, path: str) -> bool:
    return advice.contains(os.path.realpath(folder), os.path.realpath(path))
