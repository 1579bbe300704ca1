"""Keeps both versions of a file when a job's output must not simply replace the user's.

A job has only the files that were sent with it. Suppose that the user has `results.csv`, doesn't
send it, and the job appends a row to that name. The job's file then holds only the new row, and
downloading it over the user's file would destroy all earlier rows.

In four cases, one version is therefore put *aside*, into the folder `grid-JOBID` in the download's
destination:

- The job appended to a file that was not sent (`APPENDED_UNSEEN`). The job's version goes aside.
- The job created a file with a call that would have kept existing content, as sqlite3 does, or in
  an unknown way (`MAYBE_UNSEEN`). The user's version goes aside, into the subfolder `previous`.
- The user's version has changed since the job was submitted, by an edit or by the download of
  another job. It goes into `previous` too.
- The job wrote a project file such as `pyproject.toml`, which would choose the packages of the next
  submission (see `cli.project_files`). The job's version goes aside.

Nothing in that folder is ever replaced by other content. A repeated download uses the folder again
if it can, and otherwise takes the next of `grid-JOBID-2`, `grid-JOBID-3` and so on.
"""

from __future__ import annotations

import filecmp
import itertools
import os
import shlex
import shutil
import stat
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from typing import Final

from cli.destination import Destination, has_content, is_as_old, written_whole
from cli.display.console import console
from cli.display.text import clean, listed
from cli.staging import is_ours
from grid.ipc.answers.following import File
from grid.ipc.sweeps import names_inside
from grid.packing import credentials, databases
from grid.protocol.job import APPENDED_UNSEEN, MAYBE_UNSEEN

PREVIOUS: Final = "previous"
OPTIONS_SHOWN_MAX: Final = 3
"""The number of `--file` options that a warning spells out."""

_Files = Mapping[str, File]
"""A job's files, by the absolute paths of their usual places."""


def unseen_flag(file: File) -> int:
    """Return `APPENDED_UNSEEN`, `MAYBE_UNSEEN` or 0. Only a regular file has such a flag."""
    mode = file.mode or 0
    if stat.S_ISDIR(mode) or stat.S_ISLNK(mode):
        return 0
    return mode & APPENDED_UNSEEN or mode & MAYBE_UNSEEN


def is_at_risk(path: str, file: File, submitted_s: float) -> bool:
    """Return True if `path` may hold data that the job has not seen, and `file` would replace."""
    if flag := unseen_flag(file):
        return flag == MAYBE_UNSEEN
    # A folder replaces nothing, and no data is lost if one link replaces another.
    mode = file.mode or 0
    if stat.S_ISDIR(mode) or (stat.S_ISLNK(mode) and os.path.islink(path)):
        return False
    return _has_changed(path, submitted_s)


def _has_changed(path: str, since_s: float) -> bool:
    """Return True if a file exists, and has changed since this Unix time.

    The inode's change time tells that. The modification time doesn't, because a download sets it to
    what it was in its job, which may be before the submission of a later job.
    """
    try:
        # A SQLite database changes only its write-ahead log at first.
        log = f"{path}-wal"
        return os.lstat(path).st_ctime > since_s or (
            _has_data(log) and os.stat(log).st_ctime > since_s
        )
    except (OSError, ValueError):
        return False


class Aside:
    """Puts files aside for a download of `job` into the folder `into`.

    `bodies` returns the content of one of the job's files, and `place` writes one or returns False.
    The methods take files by the absolute paths of their usual places, and raise OSError.
    """

    def __init__(
        self,
        job: str,
        into: str,
        bodies: Callable[[File], Iterable[bytes]],
        place: Callable[[Destination, str, File], bool],
    ) -> None:
        self._into = into
        self._first_folder = os.path.join(into, f"grid-{job[:8]}")
        self._bodies = bodies
        self._place = place

    def would_lose_rows(self, path: str, file: File) -> bool:
        """Return whether `file` is only the appended part of what the user has at `path`."""
        if unseen_flag(file) != APPENDED_UNSEEN or not _has_data(path):
            return False
        # Nothing is lost if `path` is an earlier download of this very file. Equal content alone
        # doesn't prove that, because each run may append the same line. The modification times must
        # match too (`is_as_old`).
        return not (is_as_old(os.stat(path), file.time_ns or 0) and self._is_same(file, path))

    def write_project_files(self, files: _Files) -> list[str]:
        """Write project files aside, say so, and return the names that were refused."""
        folder, refused = self._write(files)
        if written := [name for name in self._shown(files) if name not in refused]:
            console.alert(
                f"{listed(written)} went into the new folder {clean(folder)}, "
                "because a job must not choose the packages of your next submission. "
                "Copy from there only what you have checked"
            )
        return refused

    def write_appended(self, files: _Files) -> list[str]:
        """Write the job's parts of files aside, warn, and return the names that were refused."""
        folder, refused = self._write(files)
        console.warn(
            f"the job appended to an empty file instead of {listed(self._shown(files))}, "
            "which you did not send. What you had is unchanged, and the job's part is in "
            f"{clean(folder)}{_advice('To append in place', files)}"
        )
        return refused

    def keep_previous(self, files: _Files, submitted_s: float) -> None:
        """Save the user's versions that `files` are about to replace, and warn about them.

        They stay in their places too, so an interrupted download leaves no file missing.
        """
        # This comes first, because saving a file counts as a change of it.
        changed_paths = {path for path in files if _has_changed(path, submitted_s)}
        identical_paths = {path for path, file in files.items() if self._is_same(file, path)}
        # A SQLite database's latest rows may be only in its write-ahead log, the "-wal" file.
        differing = [
            path
            for path in files
            if path not in identical_paths
            or (_has_data(f"{path}-wal") and f"{path}-wal" not in identical_paths)
        ]
        for path in differing:
            databases.merge_log(os.path.realpath(path))
        files_to_save = {path: files[path] for path in differing if _has_data(path)}
        if not files_to_save:
            return
        # A log that could not be merged must stay with its database.
        logs = [path + suffix for path in files_to_save for suffix in databases.LOGS]
        paths = dict.fromkeys([*files_to_save, *filter(_has_data, logs)])
        sources = dict(zip(self._names(paths, PREVIOUS), paths, strict=True))
        folder = self._folder({name: partial(_are_equal, path) for name, path in sources.items()})
        for name, path in sources.items():
            _save(path, os.path.join(folder, name))
        kept = f"What you had is kept in {clean(os.path.join(folder, PREVIOUS))}"
        unsent = {path: file for path, file in files_to_save.items() if path not in changed_paths}
        if unsent:
            console.warn(
                f"the job's output replaces {listed(self._shown(unsent))}, which you did not "
                f"send. {kept}{_advice('If the job should build on it', unsent)}"
            )
        if changed := [path for path in files_to_save if path in changed_paths]:
            console.warn(
                f"the job's output replaces {listed(self._shown(changed))}, which had changed here "
                f"since the job was submitted. {kept}. To keep the files of several jobs apart, "
                "download each into a folder of its own"
            )

    def _write(self, files: _Files) -> tuple[str, list[str]]:
        """Write the job's `files` aside. Return the folder, and the names that were refused."""
        files_by_name = dict(zip(self._names(files), files.values(), strict=True))
        folder = self._folder(
            {name: partial(self._is_same, file) for name, file in files_by_name.items()}
        )
        # The second argument returns the folder that a file must not leave.
        destination = Destination(folder, lambda name: folder)
        refused = []
        for display_name, (name, file) in zip(
            self._shown(files), files_by_name.items(), strict=True
        ):
            path = destination.path_of(name, file.mode or 0)
            if path is None or not self._place(destination, path, file):
                refused.append(display_name)
        return folder, refused

    def _shown(self, paths: Iterable[str]) -> list[str]:
        """Return the paths as messages show them, relative to the destination."""
        return [clean(os.path.relpath(path, self._into)) for path in paths]

    def _names(self, paths: Iterable[str], subfolder: str = "") -> list[str]:
        """Return the names that the paths get within the folder `grid-JOBID`."""
        names = names_inside([os.path.relpath(path, self._into) for path in paths])
        return [os.path.join(subfolder, name) for name in names]

    def _is_same(self, file: File, path: str) -> bool:
        # The sizes spare reading a large file. They are certain only for an entry with a blob.
        if not os.path.isfile(path) or (file.blob and os.path.getsize(path) != file.size):
            return False
        return has_content(path, self._bodies(file))

    def _folder(self, wanted: Mapping[str, Callable[[str], bool]]) -> str:
        """Return the first folder that can take the names in `wanted`, and create it if need be.

        `wanted` has a test for each name, which says whether a file there has the right content.
        """
        folder = self._first_folder
        numbers = itertools.count(2)
        while os.path.lexists(folder):
            # `is_ours` rejects a link or another user's folder, which anyone could plant in /tmp.
            if is_ours(folder) and all(_can_take(folder, *each) for each in wanted.items()):
                return folder
            folder = f"{self._first_folder}-{next(numbers)}"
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


def _has_data(path: str) -> bool:
    return os.path.isfile(path) and os.path.getsize(path) > 0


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


def _advice(purpose: str, files: _Files) -> str:
    """Return a further sentence with the options that send these files, except any with secrets."""
    harmless = (file for path, file in files.items() if not credentials.objection(path))
    shown = itertools.islice(harmless, OPTIONS_SHOWN_MAX + 1)
    options = [f"--file {clean(shlex.quote(file.name))}" for file in shown]
    if len(options) > OPTIONS_SHOWN_MAX:
        options[OPTIONS_SHOWN_MAX:] = ["and so on"]
    return f". {purpose}, add {' '.join(options)}" if options else ""
