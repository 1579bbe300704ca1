"""Keeps the version of a file that can't have its place, and tells the user where it is.

Such a version is put *aside*, into the folder `grid-JOBID` in the download's destination. The job's
versions lie directly in it, and the user's in its subfolder `previous`. `cli.comparison` decides
which version goes there, and `cli.project_files` and `cli.removals` add further files.

Nothing in that folder is ever replaced by other content. A file whose name is taken goes into the
next of `grid-JOBID-2`, `grid-JOBID-3` and so on.
"""

from __future__ import annotations

import filecmp
import itertools
import os
import shutil
import stat
from collections import defaultdict
from collections.abc import Callable
from enum import StrEnum
from functools import partial
from typing import Final, TypeAlias

from cli.comparison import has_data
from cli.destination import Destination, written_whole
from cli.display.console import console
from cli.display.text import clean, listed
from cli.staging import is_ours
from grid.ipc.answers.following import File
from grid.ipc.phrases import command
from grid.ipc.sweeps import names_inside
from grid.packing import credentials, databases
from grid.packing.versions import Version, is_at

PREVIOUS: Final = "previous"
OPTIONS_SHOWN_MAX: Final = 3
"""The number of `--file` options that a warning spells out."""

Place: TypeAlias = Callable[[Destination, str, File], bool]
"""Writes one of the job's files, or returns False."""


class Reason(StrEnum):
    """The reasons to put a file aside. Each is the line that tells the user."""

    PROJECT = (
        "{names} went into the new folder {folder}, because a job must not choose the packages of "
        "your next submission. Copy from there only what you have checked"
    )
    REMOVED = "the job has removed {names}. What you had is kept in {folder}"
    PART = (
        "the job appended to an empty file instead of {names}, which you did not send. What you "
        "had is unchanged, and the job's part is in {folder}"
    )
    EDIT = (
        "{names} changed both here and in the shell. Your version stays, and the shell's is in "
        "{folder}"
    )
    ROWS = "another job has added to {names} too. That version stays, and this job's is in {folder}"
    CUT = (
        "{names} changed here after an interrupted download, and may lack some of the job's rows. "
        "It stays as it is, and the job's version is in {folder}"
    )
    TORN = (
        "an interrupted download had added only some rows to {names}. The rest now stands before "
        "the rows that were added since. What you had is kept in {folder}"
    )
    OPEN = "a program has the database {names} open, so the job's version is in {folder}"
    UNSENT = (
        "the job's output replaces {names}, which you did not send. What you had is kept in "
        "{folder}"
    )
    CHANGED = (
        "the job's output replaces {names}, which had changed here since the job was submitted. "
        "What you had is kept in {folder}"
    )


PURPOSES: Final = {
    Reason.PART: "To append in place",
    Reason.UNSENT: "If the job should build on it",
}
"""The reasons that sending the files would remove, each with the beginning of that advice."""


class Aside:
    """Puts files aside for a download of `job` into the folder `into`.

    The methods take the absolute path of a file's usual place, and raise OSError.
    """

    def __init__(self, job: str, into: str) -> None:
        self._into = into
        self.first_folder = os.path.join(into, f"grid-{job[:8]}")
        self._files: dict[tuple[Reason, str], dict[str, str]] = defaultdict(dict)
        """By reason and folder, the path of each file, and its name in the job."""

    def write(self, path: str, file: File, version: Version, reason: Reason, place: Place) -> bool:
        """Write the job's version of a file aside, or return False if it is refused."""
        name = self._name(path)
        folder = self._folder(name, partial(is_at, version))
        # The second argument returns the folder that a file must not leave.
        destination = Destination(folder, lambda name: folder)
        target = destination.path_of(name, file.mode or 0)
        if target is None or not place(destination, target, file):
            return False
        self._files[reason, folder][path] = file.name
        return True

    def keep_previous(self, path: str, name_in_job: str, reason: Reason) -> None:
        """Save the user's version. It stays in its place too, so an interruption loses nothing."""
        # A SQLite database's latest rows may be only in its log, which must be merged or kept too.
        databases.merge_log(os.path.realpath(path))
        if not os.path.exists(path):
            return
        name = os.path.join(PREVIOUS, self._name(path))
        folder = self._folder(name, partial(_are_equal, path))
        for suffix in ("", *(each for each in databases.LOGS if has_data(path + each))):
            _save(path + suffix, os.path.join(folder, name + suffix))
        self._files[reason, os.path.join(folder, PREVIOUS)][path] = name_in_job

    def report(self) -> None:
        """Print one line for each reason and folder."""
        for (reason, folder), files in self._files.items():
            names = listed([clean(os.path.relpath(path, self._into)) for path in files])
            line = reason.format(names=names, folder=clean(folder))
            if purpose := PURPOSES.get(reason):
                line += _advice(purpose, files)
            say = {Reason.PROJECT: console.alert, Reason.REMOVED: console.note}
            say.get(reason, console.warn)(line)

    def _name(self, path: str) -> str:
        """Return the name that a path gets within the folder `grid-JOBID`."""
        return names_inside([os.path.relpath(path, self._into)])[0]

    def _folder(self, name: str, is_same: Callable[[str], bool]) -> str:
        """Return the first folder that can take `name`, and create it if need be.

        `is_same` says whether a file that is already there has the right content.
        """
        folder = self.first_folder
        numbers = itertools.count(2)
        while os.path.lexists(folder):
            # `is_ours` rejects a link or another user's folder, which anyone could plant in /tmp.
            if is_ours(folder) and _can_take(folder, name, is_same):
                return folder
            folder = f"{self.first_folder}-{next(numbers)}"
        os.mkdir(folder)
        return folder


def _can_take(folder: str, name: str, is_same: Callable[[str], bool]) -> bool:
    """Return whether `name` is free or holds the same content, and no link is on the way to it."""
    path = os.path.join(os.path.realpath(folder), name)
    if os.path.realpath(path) != path:
        return False
    try:
        return stat.S_ISREG(os.lstat(path).st_mode) and is_same(path)
    except OSError as error:
        return isinstance(error, FileNotFoundError)


def _are_equal(path: str, other: str) -> bool:
    return os.path.samefile(path, other) or filecmp.cmp(path, other, shallow=False)


def _save(path: str, target: str) -> None:
    """Give the file at `path` the second name `target`, or else copy it there."""
    if os.path.exists(target):
        return
    os.makedirs(os.path.dirname(target), exist_ok=True)
    try:
        os.link(os.path.realpath(path), target)
    except OSError:
        with open(path, "rb") as source, written_whole(target) as copy:
            shutil.copymode(path, copy.name)
            shutil.copyfileobj(source, copy)
        shutil.copystat(path, target)


def _advice(purpose: str, files: dict[str, str]) -> str:
    """Return a further sentence with the options that send these files, except any with secrets."""
    harmless = (name for path, name in files.items() if not credentials.objection(path))
    shown = itertools.islice(harmless, OPTIONS_SHOWN_MAX + 1)
    options = [command("--file", name) for name in shown]
    if len(options) > OPTIONS_SHOWN_MAX:
        options[OPTIONS_SHOWN_MAX:] = ["and so on"]
    return f". {purpose}, add {' '.join(options)}" if options else ""
