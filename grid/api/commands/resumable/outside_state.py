"""Notices if a program keeps its state in /tmp or in the home folder, which no snapshot has.

Such a program starts over after an interruption, although the job's status reports fresh snapshots
of its logs. What counts as state is a guess, so it only leads to a warning.

A sandbox has its own /tmp and home, which are simply listed. Without a sandbox those folders have
other programs' files too, so only the folders are looked at in which the program was seen writing,
and in those only the files whose names differ from the written one's at most in their digits.
"""

from __future__ import annotations

import os
import re
from collections import Counter
from collections.abc import Iterable
from contextlib import suppress
from itertools import islice
from os import listdir, stat  # These names bypass the grid's hooks.
from typing import Final

from grid.api.folders import real_paths
from grid.api.folders.private import Private
from grid.ipc import wire

WRITES_MIN: Final = 3
"""A program *keeps* writing a file if this many looks have found a new version of it."""
FILES_MAX: Final = 1000
"""The most files that are looked at, and the most series that are counted."""
_STATE: Final = re.compile(
    r"(?i)ckpt|checkpoint|state|backup|snapshot|restart|resume|progress|model|weights|save|epoch"
    r"|\.(pt|pth|npz|npy|pkl|pickle|joblib|h5|hdf5|keras|safetensors|cpt|chk|db|sqlite3?|rds)$"
)
"""Matches the paths that suggest saved state."""
_DISPENSABLE: Final = re.compile(
    r"(?i)cache|scratch|heartbeat|/\.[^/]*/|/(tmp|temp(?![a-z]))"
    r"|[/._-](tmp|temp|part|lock|pid|log|out|err)$|tfevents"
)
"""Matches the paths of caches, temporary files and logs, below /tmp or the home folder."""


class OutsideState:
    """Watches the files that one program writes outside its folder."""

    def __init__(self, setup: wire.Setup) -> None:
        self._private = Private(setup, setup.sandbox) if setup.sandbox else None
        self._roots = [*map(real_paths.expanded, ("/tmp", "/var/tmp", "~"))]
        self._ignored = (
            f"{os.path.realpath(setup.home)}/",
            f"{os.path.dirname(os.path.realpath(setup.code))}/",
        )
        self._written: dict[str, str] = {}
        """Without a sandbox, the folder of each series of files that the program has written."""
        self._versions: dict[str, tuple[int, int]] | None = None
        """The size and the time of each file at the previous look."""
        self._writes: Counter[str] = Counter()

    def look(self, open_paths: Iterable[str]) -> str:
        """Return the path of a file that seems to hold the program's state, or "".

        `open_paths` are the files that the program is writing now.
        """
        open_paths = [*open_paths]
        earlier, versions = self._versions, {}
        for path in islice(filter(self._may_be_state, self._paths(open_paths)), FILES_MAX):
            with suppress(OSError):
                status = stat(path)
                versions[path] = status.st_size, status.st_mtime_ns
        self._versions = versions
        if earlier is None or len(self._writes) >= FILES_MAX:
            return ""
        written = {
            _series(path): path
            for path, version in versions.items()
            if _is_save(path, earlier.get(path), version, is_open=path in open_paths)
        }
        self._writes.update(written.keys())
        return next((path for key, path in written.items() if self._writes[key] >= WRITES_MIN), "")

    def _paths(self, open_paths: list[str]) -> Iterable[str]:
        if (private := self._private) is not None:
            return (path for root in private.roots for path in private.files(root))
        for path in filter(self._may_be_state, open_paths):
            if not path.startswith(self._ignored) and len(self._written) < FILES_MAX:
                self._written[_series(path)] = os.path.dirname(path)
        paths = []
        for folder in dict.fromkeys(self._written.values()):
            with suppress(OSError):
                paths += [f"{folder}/{name}" for name in listdir(folder)]
        return (path for path in paths if _series(path) in self._written)

    def _may_be_state(self, path: str) -> bool:
        roots = self._private.roots if self._private is not None else self._roots
        root = next((root for root in roots if path.startswith(f"{root}/")), None)
        return root is not None and not _DISPENSABLE.search(path.removeprefix(root))


def _series(path: str) -> str:
    """Return what the paths of numbered checkpoints have in common."""
    return re.sub(r"\d+", "#", path)


def _is_save(path: str, old: tuple[int, int] | None, new: tuple[int, int], is_open: bool) -> bool:
    """Return True if the change of a file between two looks resembles a save."""
    if old == new:
        return False
    has_grown = old is None or new[0] > old[0]
    # A download grows while it is open. A log grows too, and only its name tells it from a save.
    return not has_grown or (not is_open and bool(_STATE.search(path)))
