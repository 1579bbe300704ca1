"""Tracks which files a program has while it is generated, and which of them a task may use.

Before each map, every folder and every file outside a folder is given to one task or to none. A
task changes only what is its own, and reads only that and what belongs to nobody. Its result
therefore doesn't depend on whether it sees its siblings' changes.
"""

from __future__ import annotations

import random
from dataclasses import dataclass, replace
from posixpath import dirname

from tests.e2e.files.oracle.setups import Setup
from tests.e2e.files.oracle.thresholds import BUDGET_BYTES

SCRIPT = -1
"""The actor that is no task. It may use every file."""
APPENDERS = -2
"""The owner of a file to which all tasks append, and which none may use in any other way."""


@dataclass
class File:
    """A regular file or a symbolic link."""

    target: str = ""
    """The path that a symbolic link leads to, or "" for a regular file."""
    is_fresh: bool = True
    """True if the current task has written the file, so that it surely has a copy of its own."""
    input_size: int | None = None
    """The size of an input that no step has changed."""
    is_input: bool = False
    """True if the script may still have the inode that it got with the job."""


class Model:
    """The files below one program's folder. Its subfolders are not nested."""

    def __init__(self, root: str, setup: Setup, is_light: bool) -> None:
        self.root = root
        self.files: dict[str, File] = {}
        self.folders: list[str] = []
        self.owners: dict[str, int] = {}
        """The task that owns a folder, or a file in `root`, during the current map."""
        self.actor = SCRIPT
        self.is_first_step = False
        self._is_light = is_light
        self.may_share = not setup.fetches_on_demand and not is_light
        """True if the files that a task finds may be hard links that the workers share."""

    def begin_map(self, task_count: int, rng: random.Random) -> None:
        """Divide the folders and files among the tasks of a new map."""
        self.owners = {
            path: rng.randrange(task_count)
            for path in (*self.folders, *self.files)
            if dirname(path) == self.root and rng.random() < 0.7
        }
        for file in self.files.values():
            file.is_fresh = False

    def candidates(self, role: str) -> list[str]:
        """Return the existing paths that the actor may use in a role of `operations.py`."""
        if role == "dir":
            return [path for path in self.folders if self._may_read(path)]
        if role == "gone_dir":
            return [path for path in self.folders if self._owns(path)]
        return [path for path in self.files if self._fits(path, role)]

    def _fits(self, path: str, role: str) -> bool:
        file = self.files[path]
        if file.target:
            if role == "old_link":
                return self._owns(path)
            leads_on = self._may_read(path) and file.target in self.files
            as_role = {"seen": "src", "through": "opened"}.get(role)
            return bool(leads_on and as_role and self._fits(file.target, as_role))
        if role in ("src", "seen"):
            return self._may_read(path)
        if role in ("through", "old_link") or not self._owns(path):
            return False
        has_copy = self.actor == SCRIPT or file.is_fresh or self._is_light
        if role == "edited":
            return has_copy or not self.may_share
        if role == "held" and self.actor == SCRIPT:
            return self.script_may_hold(path)
        if role == "held":
            is_small = file.input_size is not None and file.input_size < BUDGET_BYTES // 2
            return has_copy or (not self.may_share and self.is_first_step and is_small)
        return True

    def script_may_hold(self, path: str) -> bool:
        """Return True if the script's reader of an existing file would see later writes."""
        return not (self.may_share and self.files[path].is_input)

    def places(self) -> list[str]:
        """Return the folders in which the actor may create a file."""
        return [self.root, *self.candidates("gone_dir")]

    def apply(self, paths: dict[str, str]) -> None:
        """Record the effects of an operation, given the path for each of its roles."""
        for role in ("opened", "edited", "held", "through"):
            if path := paths.get(role):
                path = self.files[path].target or path
                old = self.files[path]
                # An edit may be a mere change of the mode, which fetches no copy.
                is_fresh = old.is_fresh or role != "edited"
                self.files[path] = File(is_fresh=is_fresh, is_input=old.is_input)
        moved = self.files.pop(paths["gone"]) if "gone" in paths else File()
        if path := paths.get("new") or paths.get("over"):
            self.files[path] = moved
        if "link" in paths:
            self.files[paths["link"]] = File(target=paths["src"])
        if "old_link" in paths:
            del self.files[paths["old_link"]]
        self._apply_to_folders(paths)
        for role in ("new", "link", "new_dir"):
            if role in paths:
                self.owners[paths[role]] = self.actor

    def _apply_to_folders(self, paths: dict[str, str]) -> None:
        source = paths.get("dir") or paths.get("gone_dir")
        inside = {path: file for path, file in self.files.items() if dirname(path) == source}
        if folder := paths.get("new_dir"):
            self.folders.append(folder)
            for path, file in inside.items():
                copy = File(file.target) if "dir" in paths else replace(file)
                self.files[folder + path.removeprefix(dirname(path))] = copy
        if "gone_dir" in paths:
            self.folders.remove(paths["gone_dir"])
            for path in inside:
                del self.files[path]

    def _owner(self, path: str) -> int | None:
        return self.owners.get(path if dirname(path) == self.root else dirname(path))

    def _owns(self, path: str) -> bool:
        return self.actor in (SCRIPT, self._owner(path))

    def _may_read(self, path: str) -> bool:
        return self._owns(path) or self._owner(path) is None
