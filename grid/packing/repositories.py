"""Asks Git about the files of the user's project, to learn which may be sent."""

from __future__ import annotations

import functools
import os
import re
import subprocess
from pathlib import Path
from typing import Final

from grid.ipc.errors import PackError
from grid.packing import tarball

ENCRYPTING: Final = re.compile(
    r"crypt|cipher|secret|sops|gpg|pgp|ssl|vault|strongbox|\bage\b", re.I
)
"""Matches the names that tools such as git-crypt, transcrypt and SOPS give their filters."""
WITH_FILTER: Final = ":(exclude,attr:!filter)"
"""A pathspec for the files that have any filter."""


def root_of(folder: Path) -> Path | None:
    """Return the top folder of the repository that contains `folder`, if there is one."""
    return next((each for each in (folder, *folder.parents) if os.path.exists(each / ".git")), None)


def git(folder: Path, words: list[str], given: bytes = b"") -> list[str]:
    """Run Git in a folder with the input `given`, and return its records. Raises PackError."""
    command = ["git", "-c", "core.fsmonitor=", words[0], "-z", *words[1:]]
    try:
        done = subprocess.run(command, cwd=folder, input=given, capture_output=True, check=True)
    except (OSError, subprocess.CalledProcessError):
        raise PackError(
            f"choosing the files to send from {folder} needs Git, but Git is missing or failed",
            "to see why, type in that folder: git ls-files",
        ) from None
    return os.fsdecode(done.stdout).split("\0")[:-1]


def filters(repository: Path | None, paths: list[Path]) -> dict[Path, str]:
    """Return the name of the filter for those of a repository's files that have one."""
    if repository is None or not paths:
        return {}
    names = b"".join(os.fsencode(path.relative_to(repository)) + b"\0" for path in paths)
    # Git answers with three records for each file: its name, the attribute and the value.
    values = git(repository, ["check-attr", "--stdin", "filter"], names)[2::3]
    pairs = zip(paths, values, strict=True)
    return {path: value for path, value in pairs if value not in ("unspecified", "unset")}


def ignored(repository: Path | None, paths: list[Path]) -> set[Path]:
    """Return those of a repository's paths that match a rule for ignoring, even if tracked."""
    if repository is None:
        return set()
    names = b"".join(b"./%b\0" % bytes(path.relative_to(repository)) for path in paths)
    try:
        found = git(repository, ["check-ignore", "--no-index", "--stdin"], names)
    except PackError:
        # This is also how Git says that it ignores none of them.
        return set()
    return {repository / name for name in found}


def ignored_or_filtered(repository: Path) -> set[Path]:
    """Return the files and folders that Git ignores, and the tracked files that have a filter.

    Raises PackError if Git fails in a repository that has rules of either kind.
    """
    ignored = ["ls-files", "--others", "--ignored", "--exclude-standard", "--directory"]
    try:
        names = git(repository, ignored) + git(repository, ["ls-files", WITH_FILTER])
    except PackError:
        if any(repository.glob(".git[ia]*")):
            raise
        return set()
    return {repository / name for name in names}


class Encryption:
    """Knows which files Git encrypts. Such a file is readable in the working folder."""

    def __init__(self, working_folder: Path | None = None) -> None:
        self._working_folder = working_folder
        self._encrypted_around = functools.cache(self._around)
        self._encrypted_in = functools.cache(self._list)

    def covers(self, real: str) -> bool:
        """Return whether Git encrypts the file at a path without links. Raises PackError."""
        return real in self._encrypted_around(os.path.dirname(real))

    def _around(self, folder: str) -> set[str]:
        repository = root_of(Path(folder))
        return self._encrypted_in(repository) if repository else set()

    def _list(self, repository: Path) -> set[str]:
        try:
            paths = [repository / name for name in git(repository, ["ls-files", WITH_FILTER])]
        except PackError:
            # A job needs no working Git, unless its repository shows signs of encryption.
            rules = tarball.first_bytes(repository / ".gitattributes", tarball.BYTES_MAX)
            if ENCRYPTING.search(os.fsdecode(rules)):
                raise
            return set()
        # Untracked files are sought only where a project has them. The repository may be a home.
        cwd = self._working_folder or Path.cwd()
        if root_of(cwd) == repository and cwd != Path.home().resolve():
            words = ["ls-files", "--others", "--exclude-standard", WITH_FILTER]
            paths += [cwd / name for name in git(cwd, words)]
        return {
            str(path)
            for path, name in filters(repository, paths).items()
            if ENCRYPTING.search(name)
        }
