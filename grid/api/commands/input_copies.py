"""Puts a command's own input files into its worker's folder, and takes the unchanged ones away.

Each command of many gets copies, because another command on the machine may need the same file.
The only command of a job takes the files that the peer has extracted, if possible a whole folder at
a time, and gives an unchanged folder back. A data set of many small files is thus written once.
Where an extracted file may be a hard link to a blob, its folder is mounted read-only, so it can't
be moved.

The other commands' files have placeholders. A copy takes the place of its own, which the worker's
reset creates again.
"""

from __future__ import annotations

import contextlib
import os
import stat
import time
from functools import partial
from io import FileIO
from os import chmod, listdir, lstat, mkdir, rename, rmdir, unlink  # These skip the grid's hooks.
from typing import Final

from grid.api.commands import plan
from grid.api.errors import GridError
from grid.api.folders import opens, placeholders
from grid.api.patches import exists
from grid.api.session.current import current
from grid.ipc import wire
from grid.ipc.patterns import COMMAND_FILES
from grid.platform.files import copy_range

FETCH_PAUSES_S: Final = (2.0, 8.0, 30.0)
"""The pauses between attempts to fetch an input. While a job moves to another machine, its inputs
may be hard to find.
"""
FETCHES_MAX: Final = 100
"""The most times that an input is fetched for one command. A machine that is short of room may
delete the file again before the task has opened it.
"""


class InputCopies:
    """The own files of one command. Call `remove` even if `place` has raised."""

    def __init__(self, call: plan.Call) -> None:
        self._call = call
        self._new_folders: dict[str, None] = {}
        self._moved_folders: list[str] = []
        self._states: dict[str, object] = {}
        """The state of each file and of each moved folder when the command starts."""

    def place(self, *, may_move: bool) -> None:
        """Create the command's files and folders. Raises GridError or OSError."""
        files = self._call.files
        for folder in dict.fromkeys([*self._call.folders, *map(os.path.dirname, files)]):
            self._add_if_missing(folder)
        # Whatever this request doesn't bring is fetched file by file.
        if may_move and files:
            with contextlib.suppress(GridError):
                current().requests.ask(partial(wire.OpenInput, name=COMMAND_FILES))
        for folder in self._new_folders:
            if may_move and _move(_extracted(folder), folder):
                self._moved_folders.append(folder)
            elif not exists(folder):
                mkdir(folder)
        for path, mode in files.items():
            placeholders.discard(os.path.abspath(path))
            state = may_move and _state(path)
            if not (state or (may_move and _move(fetch(plan.input_name(path)), path))):
                _copy(path)
            if not state or state[0] != stat.S_IFREG | mode:
                chmod(path, mode)
                state = _state(path)
            self._states[path] = state
        if self._moved_folders:
            self._states |= self._listings()

    def _listings(self) -> dict[str, set[str] | None]:
        """List the moved folders and their subfolders, and no others.

        A listing is taken for the command's own (see `grid.api.folders.listings`). That is harmless
        only for a moved folder, which lacks none of the files that the command could look for.
        """
        moved = tuple(f"{folder}/" for folder in self._moved_folders)
        return {each: _listing(each) for each in self._new_folders if f"{each}/".startswith(moved)}

    def _add_if_missing(self, folder: str) -> None:
        if folder and not exists(folder):
            self._add_if_missing(os.path.dirname(folder))
            self._new_folders[folder] = None

    def remove(self) -> list[str]:
        """Remove the unchanged files and unused folders. Return those the command has removed."""
        states = {path: _state(path) for path in self._call.files}
        removed = [path for path, state in states.items() if state is None]
        removed += (folder for folder in self._new_folders if not exists(folder))
        returned: tuple[str, ...] = ()
        if self._moved_folders and states | self._listings() == self._states:
            returned = tuple(
                f"{folder}/" for folder in self._moved_folders if _move(folder, _extracted(folder))
            )
        for path, state in states.items():
            if state is None or path.startswith(returned):
                continue
            # A file without an entry was copied only in part, and is removed too.
            if state == self._states.get(path, state):
                with contextlib.suppress(PermissionError):
                    unlink(path)
            else:
                # The command has changed its input. The result must replace the whole file, even
                # if the command only appended to it.
                opens.note_overwritten(os.path.abspath(path))
        for folder in reversed(self._new_folders):
            with contextlib.suppress(OSError):  # The folder holds output.
                rmdir(folder)
        return removed


def fetch(name: str) -> str:
    """Return the path of a read-only copy of the job's input file `name`. Raises GridError."""
    session = current()
    path = f"{session.setup.inputs}/{name}"
    if exists(path):
        return path
    request = partial(wire.OpenInput, name=name)
    for pause_s in FETCH_PAUSES_S:
        with contextlib.suppress(GridError):
            return session.requests.ask(request).path
        time.sleep(pause_s)
    return session.requests.ask(request).path


def _extracted(path: str) -> str:
    return f"{current().setup.inputs}/{plan.input_name(path)}"


def _move(source: str, target: str) -> bool:
    with contextlib.suppress(OSError):
        rename(source, target)
        return True
    return False


def _copy(path: str) -> None:
    """Copy one of a command's own files to `path`, with its modification time."""
    with _open_input(plan.input_name(path)) as source, FileIO(path, "w") as target:
        status = os.fstat(source.fileno())
        copy_range(source.fileno(), target.fileno(), 0, status.st_size)
        os.utime(target.fileno(), ns=(status.st_mtime_ns,) * 2)


def _open_input(name: str) -> FileIO:
    for _ in range(FETCHES_MAX - 1):
        with contextlib.suppress(FileNotFoundError):
            return FileIO(fetch(name))
    return FileIO(fetch(name))


def _listing(folder: str) -> set[str] | None:
    with contextlib.suppress(OSError):
        return {*listdir(folder)}
    return None


def _state(path: str) -> tuple[int, ...] | None:
    """Return numbers that change whenever the file does, or None if there is no such file."""
    try:
        status = lstat(path)
    except OSError:
        return None
    return status.st_mode, status.st_ino, status.st_size, status.st_mtime_ns, status.st_ctime_ns
