"""Recognizes the output files that would choose the packages of a later submission.

`grid submit` and uv look for project files, such as `pyproject.toml`, in the script's folder, in
the working folder, and in the folders above those. A project file can name any index or package,
and building a package runs its code outside the sandbox. `cli.download` therefore never lets a job
write one there.

`grid result` doesn't know where a job's script lies, and the next submission may be of another
script. So any folder counts that had a script in or below it before the download. Other folders
don't count, which lets a job save a model together with its `requirements.txt`.

For example, the user downloads a job's files into ~/p, which contains train.py:

    pyproject.toml           is a project file, because ~/p has a script
    .venv/bin/python         is one too, because it lies inside ~/p/.venv
    model/requirements.txt   is harmless if the folder `model` is new, or had no scripts

If ~/p is the working folder and ~/p/uv.toml is a symbolic link to conf/x, then conf/x counts too.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Final

NAMES: Final = re.compile(
    r"(?<![^/])(pyproject\.toml|uv\.(lock|toml)|requirements[^/]*\.txt|pylock[^/]*\.toml"
    r"|setup\.(py|cfg)|[^/]+\.py\.lock|\.python-versions?|\.venv"
    r"|environment[^/]*\.ya?ml)(?![^/])",
    re.IGNORECASE,
)
"""Matches a project file's name as a whole component of a path, which the lookarounds at both ends
ensure. Case is ignored, because some disks ignore it.
"""
SCRIPT_ENDINGS: Final = ".py", ".ipynb"
SEARCHED_ENTRIES_MAX: Final = 20_000
"""A folder is assumed to contain a script if it has more entries than this in and below it. The
search for one then takes some tens of milliseconds at most.
"""


class ProjectFiles:
    """The places where a later submission would look for project files.

    Create this before the download writes its files, `names`, below the folder `into`. Then call
    `includes` for each path. `starts` are the folders from which a submission searches upwards: the
    working folder and, if it is known, the script's folder. `created_folders` has those that an
    interrupted attempt at this download has made, and gets the ones that this attempt will make.
    """

    def __init__(
        self, into: str, names: Iterable[str], starts: Iterable[str], created_folders: set[str]
    ) -> None:
        # The destination as a prefix of paths, both as given and with its links resolved.
        self._destination_prefixes = into + "/", os.path.realpath(into) + "/"
        self._is_searched_by_inode: dict[tuple[int, int], bool] = {}
        """The answers of `_is_searched`, by (device, inode), since a folder can have many paths."""
        self._created_folders = created_folders
        """The real paths of the folders that didn't exist when they were first examined. They stay
        harmless even if the download then writes scripts into them.
        """
        self._link_targets: set[str] = set()
        """The paths, in lower case, to which the user's project files are symbolic links."""
        # The starts and the folders above them are searched, whether or not they have scripts.
        for start in starts:
            for folder in _folder_and_parents(start):
                with suppress(OSError):
                    self._is_searched_by_inode[_identity(folder)] = True
                    self._link_targets.update(
                        os.path.realpath(folder / name).lower()
                        for name in os.listdir(folder)
                        if NAMES.fullmatch(name) and os.path.islink(folder / name)
                    )
        # Examine the other folders now, before the job's own scripts are among their contents.
        # `includes` is called only so that its answers are cached.
        for name in filter(NAMES.search, names):
            if "\0" not in name:
                self.includes(os.path.normpath(os.path.join(into, name)))

    def includes(self, path: str) -> bool:
        """Return whether a file at this absolute path could choose a later submission's packages.

        That is so if a project file links to the path, or if any component of the path is a project
        file's name in a folder that is searched.
        """
        return path.lower() in self._link_targets or any(
            self._is_searched(os.path.realpath(path[: name_match.start()]))
            for name_match in NAMES.finditer(path)
            # Ignore the components of the destination itself. The user may have chosen one within a
            # folder such as `.venv`.
            if not any(
                prefix.startswith(path[: name_match.end()] + "/")
                for prefix in self._destination_prefixes
            )
        )

    def _is_searched(self, folder: str) -> bool:
        """Return whether a later submission may look for project files in `folder`."""
        if folder in self._created_folders or not os.path.isdir(folder):
            self._created_folders.add(folder)
            return False
        if (key := _identity(folder)) not in self._is_searched_by_inode:
            self._is_searched_by_inode[key] = _has_scripts(folder)
        return self._is_searched_by_inode[key]


def _folder_and_parents(folder: str) -> list[Path]:
    try:
        path = Path(folder).absolute()
    # The working folder has been removed.
    except FileNotFoundError:
        return []
    return [path, *path.parents]


def _identity(folder: str | Path) -> tuple[int, int]:
    status = os.stat(folder)
    return status.st_dev, status.st_ino


def _has_scripts(folder: str) -> bool:
    entries = 0
    for _, folders, files in os.walk(folder):
        entries += len(folders) + len(files)
        if entries > SEARCHED_ENTRIES_MAX or any(name.endswith(SCRIPT_ENDINGS) for name in files):
            return True
    return False
