"""Chooses the files that a job with `--as-is` gets besides those that its code mentions.

Code that was not written for the grid may open any file of its project, so the project is sent.

The project consists of the tracked files of the Git repository, and of the files below the working
folder that Git doesn't ignore. Every member of the grid can read what is sent, so these stay out:
environments, peers' homes, links that lead outside, recognisable credentials, files that Git
encrypts, and most dotfiles (see `dotfiles.py`). For the same reason, neither the home folder nor a
folder above it is ever taken for a project.
"""

from __future__ import annotations

import contextlib
import functools
import os
from collections import defaultdict, deque
from collections.abc import Callable, Collection, Iterator
from itertools import filterfalse, islice
from pathlib import Path
from typing import Final

from grid.ipc.patterns import is_hidden
from grid.ipc.phrases import first_few, format_size, plural, warning_note
from grid.packing import auto_files, dotfiles, repositories, tarball, unsent
from grid.packing.auto_files import FileCollector
from grid.packing.dotfiles import InGit
from grid.packing.inputs import holds_home
from grid.packing.terms import Notes, ReadersNote, RoutineNote, Sizes

CACHES: Final = ("__pycache__", "node_modules")


def choose(
    collector: FileCollector, sent: Collection[str], room: int, *, is_dry_run: bool
) -> tuple[Sizes, Notes]:
    """Return the project's files that go with the job besides `sent`, and lines for the user.

    If they exceed `room` bytes or the limit on files, those in or below the working folder go
    first, then those below its parent, and so on. Among equally near files, the smallest go first.
    Raises PackError if Git can't list a repository.
    """
    start = collector.script.parent if holds_home(collector.cwd) else collector.cwd
    if holds_home(start):
        warning = warning_note(
            f"{start} is or contains your home folder, so only the files that the job "
            "names are sent. To send a whole project, submit from a folder of its own"
        )
        return {}, [warning]
    project = Project(start)
    paths = [*islice(project.paths(), auto_files.LOOKED_AT_MAX)]
    wanted = filterfalse(collector.is_meant_to_lack, filter(os.path.isfile, paths))
    sizes = {path: os.path.getsize(path) for path in wanted if path not in sent}

    def rank(path: str) -> tuple[int, int, str]:
        return -len(os.path.commonpath([start, path])), sizes[path], path

    # Settings come first, because a tool that lacks them gives another result without an error.
    found = {
        path: in_git
        for path, in_git in project.dotfiles(sent).items()
        if not collector.is_meant_to_lack(str(path))
    }
    settings, collector.withheld, dotfiles_line = dotfiles.choose(found, room)
    chosen = tarball.sizes_of(settings)
    room -= sum(chosen.values())
    excess = []
    for path in sorted(sizes, key=rank):
        if sizes[path] > room or len(sent) + len(chosen) >= auto_files.FILES_MAX:
            excess.append(path)
        elif collector.gate.admits(path):
            chosen[path] = sizes[path]
            room -= sizes[path]

    verb = "would be" if is_dry_run else "is"
    line = f"the project {verb} sent ({_amount([*sent, *chosen])})"
    if excess:
        line += f"; {_amount(excess)} not uploaded because of the size limits: {_names(excess)}"
    if len(paths) == auto_files.LOOKED_AT_MAX:
        line += f"; the search ended after {len(paths):,} names"
    if excess:
        line += ". To send more, add --file PATH"
    readers = ReadersNote("all members of the grid can read the project's files")
    is_complete = not excess and len(paths) < auto_files.LOOKED_AT_MAX
    summary = RoutineNote(line) if is_complete else line
    return chosen, [*filter(None, (summary, readers, dotfiles_line))]


class Project:
    """The project around the folder `start`, or its part whose absolute paths are `is_wanted`."""

    def __init__(self, start: Path, is_wanted: Callable[[str], bool] = bool) -> None:
        self._is_wanted = is_wanted
        self._start = start
        repository = repositories.root_of(start)
        self._root = repository if repository and not holds_home(repository) else start
        self._allows = functools.cache(self._may_send)
        self._listed: dict[Path, InGit] = {}
        """The entries that `paths` has come across so far, including those that it left out."""

    def paths(self) -> Iterator[str]:
        """Yield the files and some of the folders, breadth first. A path may come twice."""
        folders = deque(dict.fromkeys([self._start, self._root]))
        while folders:
            folder = folders.popleft()
            entries = self._entries(folder)
            self._listed |= entries
            for path in filter(self._allows, entries):
                yield str(path)
                # A link to one of its own parents would be followed without end.
                if path.is_dir() and not any(map(path.samefile, path.parents)):
                    folders.append(path)

    def folders(self) -> Iterator[Path]:
        """Yield the folders in which a new file may belong to the project. No link is followed."""
        level = [self._start]
        while level:
            yield from level
            by_repository = defaultdict(list)
            for folder in level:
                with contextlib.suppress(OSError), os.scandir(folder) as entries:
                    below = [Path(each) for each in entries if each.is_dir(follow_symlinks=False)]
                    for path in filter(self._allows, below):
                        by_repository[repositories.root_of(folder)].append(path)
            level = []
            for repository, paths in by_repository.items():
                level += filterfalse(repositories.ignored(repository, paths).__contains__, paths)

    def dotfiles(self, sent: Collection[str]) -> dict[Path, InGit]:
        """Return the dotfiles that a program might read, except those `sent`. Call `paths` first.

        Git doesn't list the files that it ignores. They are looked for where tools look for their
        settings, which is in the working folder and those above it.
        """
        nearby = [
            path
            for folder in (self._start, *self._start.parents)
            if folder.is_relative_to(self._root)
            for path in folder.glob(".*")
            if self._is_wanted(str(path))
        ]
        candidates = dict.fromkeys(nearby, InGit.IGNORED) | self._listed
        found = {
            path: in_git
            for path, in_git in candidates.items()
            if "/." in str(path) and str(path) not in sent and self._is_dotfile(path)
        }
        paths_by_repository = defaultdict(list)
        for path in found:
            paths_by_repository[repositories.root_of(path.parent)].append(path)
        for repository, paths in paths_by_repository.items():
            found |= dict.fromkeys(repositories.filters(repository, paths), InGit.FILTERED)
        return found

    def _is_dotfile(self, path: Path) -> bool:
        """Return whether a path is a hidden file of the project that a program might read."""
        name = str(path.relative_to(self._root))
        if self._allows(path) or dotfiles.UNREAD.search(name) or not is_hidden(name, is_file=True):
            return False
        visible_folder = next(each for each in path.parents if not each.name.startswith("."))
        return self._allows(visible_folder) and path.is_file() and os.access(path, os.R_OK)

    def _entries(self, folder: Path) -> dict[Path, InGit]:
        """List a folder. Git lists recursively, but stops at links and at other repositories."""
        if repositories.root_of(folder) is None:
            with contextlib.suppress(OSError):
                paths = (f"{folder}/{name}" for name in sorted(os.listdir(folder)))
                return dict.fromkeys(map(Path, filter(self._is_wanted, paths)), InGit.UNTRACKED)
            return {}
        words = ["ls-files", "-t", "--cached"]
        if folder.is_relative_to(self._start):
            words += ["--others", "--exclude-standard"]
        entries = {}
        for line in repositories.git(folder, words):
            tag, _, name = line.partition(" ")
            # In a submodule that is not checked out, Git lists the folder itself.
            if name != "./" and self._is_wanted(f"{folder}/{name}".rstrip("/")):
                entries[folder / name] = InGit.UNTRACKED if tag == "?" else InGit.TRACKED
        return entries

    def _may_send(self, path: Path) -> bool:
        """Return whether a path lies in the project, and neither it nor a parent is excluded."""
        if not path.is_relative_to(self._root) or not os.access(path, os.R_OK):
            return False
        is_file = path.is_file()
        if not is_file and unsent.is_private(str(path)):
            return False
        if path in (self._root, self._start):
            return True
        name = path.name
        if is_hidden(name, is_file) or name in CACHES or unsent.GRID_OUTPUT.fullmatch(name):
            return False
        return self._allows(path.parent) and (not path.is_symlink() or self._allows(path.resolve()))


def _amount(paths: list[str]) -> str:
    return f"{plural(len(paths), 'file')}, {format_size(sum(map(os.path.getsize, paths)))}"


def _names(paths: list[str]) -> str:
    return first_few([*map(os.path.relpath, paths)], auto_files.SHOWN_MAX)
