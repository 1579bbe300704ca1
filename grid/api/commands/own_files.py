"""Warns when a command of a batch job needs a file that it was not given.

A batch job runs one shell command for each item. With `--each '*.txt'`, for example, the command
for a.txt gets only that text file, which is called its *own file*. In a local shell loop it would
see b.txt too, so b.txt normally has a placeholder (see `grid.worker.child.placeholders`). Where it
has none and the command fails with "b.txt: No such file", the user is told to add `--file b.txt`.

The checks run in the process that collects the commands' results. The grid then can't see which
files a program looks for, so there are only two clues:

- `check_errors` searches a failed command's stderr for the names of other commands' own files, of
  files that were not uploaded, and of missing virtual environments.
- `check_miss` hears of a folder that a command has listed, or of a name that it failed to find.

The job's *plan* (`plan.py`) has one line of JSON for each command, which lists the command's own
files. A `Key` identifies a task as (number of the call, index in the call). `key[1]` is thus the
position of the task's command in the plan.
"""

from __future__ import annotations

import functools
import glob
import os
import re
from collections.abc import Iterable
from itertools import filterfalse
from typing import Any, Final

from grid.api.commands import error_paths, plan
from grid.api.errors import tell
from grid.api.folders import outside_writes, unsent_hooks, unsent_messages
from grid.api.folders.changes import Key
from grid.api.session.current import current
from grid.ipc import advice, project_listing
from grid.ipc.phrases import command

WARNINGS_MAX: Final = 3
"""The number of files that get a warning."""
FAILURES_MAX: Final = 20
"""Only this many failed commands have their stderr searched."""
ERROR_BYTES_MAX: Final = 8 << 10
"""Names are sought in this many bytes at the end of the stderr of the first failed commands."""
NOT_FOUND: Final = re.compile(r"(/[^\s:']+)/bin/[^\s/:]+: (not found|No such file|bad interpreter)")
"""Matches a shell's complaint about a program or an `activate` script in a missing folder."""


class OwnFiles:
    """Knows which files belong to which command, and warns when a command lacks a file.

    `lines` are the lines of the plan. A file's *name* is its path relative to the folder `root`.
    `names` holds the names of all commands' own files.
    """

    def __init__(self, lines: list[str], root: str) -> None:
        self._lines = lines
        self._root = root
        self._here = os.path.relpath(os.getcwd(), root)
        """The working folder relative to `root`. The plan's paths start from there."""
        self._warned: set[str] = set()
        """The names, listings and folders that have caused a warning."""
        self._failures = 0
        self.names = {name for line in lines for name in self._names_in(line)}
        self._listing = project_listing.read(current().setup.unsent)

    def _names_in(self, line: str) -> list[str]:
        """Return the names of the own files of the command in this line of the plan."""
        paths = plan.read_call(line).files
        return [os.path.normpath(os.path.join(self._here, path)) for path in paths]

    @functools.cached_property
    def _by_listing(self) -> dict[str, list[str]]:
        """A map from each folder's pattern to the own files and subfolders that a listing lacks.

        For example, "data/a/x.txt" is under "data/a/*", and "data/a" is under "data/*".
        """
        names_by_pattern: dict[str, list[str]] = {}
        for name in sorted(_with_folders(filterfalse(self._listing.unsent, self.names))):
            names_by_pattern.setdefault(f"{glob.escape(os.path.dirname(name))}/*", []).append(name)
        return names_by_pattern

    def wholly_removed(self, names: list[str]) -> list[str]:
        """Return the removed `names`, without the folders that hold other commands' files."""
        return sorted({*names} - _with_folders(self.names.difference(names)))

    def is_log(self, name: str, key: Key) -> bool:
        """Return True if a file holds what the Slurm script at `key` has printed.

        Another module warns if a task lists a folder while other tasks write to it. It exempts
        these logs, because the grid writes them, and calls this method because only the plan knows
        them.
        """
        from grid.api.commands.slurm import runs

        call = plan.read_call(self._lines[key[1]])
        return os.path.join(self._root, name) in runs.log_paths(call, key[1])

    def check_errors(self, position: int, stderr: Any) -> None:
        """Warn of the files that a failed command lacked, and that its error output names."""
        self._failures += 1
        if self._failures > FAILURES_MAX:
            return
        text = os.fsdecode(bytes(memoryview(stderr)[-ERROR_BYTES_MAX:]))
        # 1. The text names one of the user's files that were not uploaded.
        was_told = f"grid: {outside_writes.FAILURE}" in text  # A guarded program tells by itself.
        if not was_told and (path := error_paths.unsent_in(text)):
            unsent_hooks.warn(path)
        # 2. The shell missed FOLDER/bin/PROGRAM, and the job can't see FOLDER (`match[1]`) at all.
        match = NOT_FOUND.search(text)
        if match and match[1] not in self._warned and not os.path.lexists(match[1]):
            self._warned.add(match[1])
            # For a program in ~/bin or ~/.local/bin, only that folder may be suggested.
            home = current().setup.home
            folder = f"{match[1]}/bin" if advice.objection(match[1], home) else match[1]
            kind = "is your virtual environment" if folder == match[1] else "has your programs"
            if objection := advice.objection(folder, home):
                tell(f"the job can't see {folder}: {objection}")
            else:
                tell(
                    f"the job can't see {folder}. If that {kind}, add it to "
                    f"each machine's shares: grid set --share {command(folder)}"
                )
        # 3. The text names another command's own file. `check_miss` reads only `key[1]`, so the 0
        # in the key is a placeholder.
        other_inputs = self.names.difference(self._names_in(self._lines[position]))
        if name := error_paths.named_in(text, sorted(other_inputs)):
            self.check_miss(name, is_pattern=False, key=(0, position))

    def check_miss(self, name: str, is_pattern: bool, key: Key) -> None:
        """Warn if the command at `key` has failed to find or to list another command's file.

        `name` is the file's name or, with `is_pattern`, a folder's listing such as "data/*".
        """
        if len(self._warned) >= WARNINGS_MAX or name in self._warned or key[1] >= len(self._lines):
            return
        # Find the own files, of any command, that the lookup would have found in a local run. Then
        # warn of the first that this command was not given, and that doesn't exist here either.
        if is_pattern:
            sought_names = self._by_listing.get(name, [])
        else:
            sought_names = [name] if name in self.names else []
        available_names = _with_folders(self._names_in(self._lines[key[1]])) if sought_names else ()
        paths = (
            os.path.join(self._root, each) for each in sought_names if each not in available_names
        )
        if missing_path := next((path for path in paths if not os.path.lexists(path)), None):
            self._warned.add(name)
            relative_path = os.path.relpath(missing_path)
            condition = "if all commands need that, "
            remedy = unsent_messages.how_to_send(relative_path, current().setup, condition)
            tell(
                f"a command looked for {relative_path}, which is another command's input file: "
                f"{remedy}"
            )


def _with_folders(names: Iterable[str]) -> set[str]:
    """Return these relative paths, and all folders above them."""
    paths: set[str] = set()
    for start in names:
        name = start
        while name and name not in paths:
            paths.add(name)
            name = os.path.dirname(name)
    return paths
