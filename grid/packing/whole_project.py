"""Chooses the files that a job with `--as-is` gets besides those that its code mentions.

Code that was not written for the grid may open any file of its project, so the project is sent.

The project consists of the tracked files of the Git repository, and of the files below the working
folder that Git doesn't ignore. Every member of the grid can read what is sent, so these stay out:
dotfiles, environments, peers' homes, links that lead outside, and recognisable credentials. For the
same reason, neither the home folder nor a folder above it is ever taken for a project.
"""

from __future__ import annotations

import contextlib
import functools
import os
import re
import subprocess
from collections import deque
from collections.abc import Collection, Iterator
from itertools import islice
from pathlib import Path
from typing import Final

from grid.ipc.errors import PackError
from grid.ipc.patterns import RECOVERY_KEY, is_hidden
from grid.ipc.phrases import first_few, format_size, plural, warning_note
from grid.packing import auto_files, tarball, unsent
from grid.packing.auto_files import FileCollector
from grid.packing.terms import Sizes

CACHES: Final = ("__pycache__", "node_modules")
SECRET_NAME: Final = re.compile(
    r"id_(rsa|dsa|ecdsa|ed25519)(_sk)?|.*\.(key|p12|pfx|jks|keystore|keytab|kdbx|env|tfstate)"
    r"|((.*[-_.])?(credentials?|secrets?|api[-_]?keys?)|client_secret[^.]*|token|passwords?)"
    r"(\.(json|ya?ml|toml|ini|cfg|conf|txt|csv|pickle))?|_?netrc|kubeconfig|kaggle\.json",
    re.IGNORECASE,
)
"""Matches the names under which keys and credentials are usually stored."""
SECRET_TEXT: Final = re.compile(
    rb"-----BEGIN [A-Z0-9 ]*PRIVATE KEY|PuTTY-User-Key-File-|AGE-SECRET-KEY-1|client-key-data:"
    rb"|aws_secret_access_key *= *[\w/+]+\s|AKIA(?=[A-Z]*\d)[A-Z2-7]{16}\b|gh[pousr]_\w{36}\b"
    rb"|github_pat_\w{40}|glpat-[\w-]{20}|hf_[A-Za-z]{34}\b|xox[bp]-\d{9}|sk-(ant|proj)-[\w-]{40}"
)
"""Matches private keys, and the access tokens whose issuers give them a fixed form."""
INDEX_SETTINGS: Final = re.compile(
    r"/((pyproject|uv)\.toml|pip\.conf|Pipfile|Dockerfile|environment[^/]*\.ya?ml)$|\.lock$"
    r"|(requirements|constraints)/?[^/]*\.(txt|in)$|\.(sh|bash|sbatch|slurm)$|/Makefile$"
)
"""Matches the paths of files that may hold the URL of a private package index."""
URL_PASSWORD: Final = re.compile(rb"https?://([^\s/:@]*:(?!\$)[^\s/@]+|[\w-]{20,})@")
"""Matches a URL with a password or a token, but not with a variable such as `${TOKEN}` instead.
Other files are not searched for it, because code and manuals have such URLs as examples.
"""
SEARCHED_BYTES: Final = 16 << 10
"""This much of each file is searched for credentials. Files of keys are smaller."""
INDEX_BYTES_MAX: Final = 32 << 20
"""This much of a file in `INDEX_SETTINGS` is searched. A lock file has URLs throughout."""


def choose(
    collector: FileCollector, sent: Collection[str], room: int, *, is_dry_run: bool
) -> tuple[Sizes, str]:
    """Return the project's files that go with the job besides `sent`, and a line for the user.

    If they exceed `room` bytes or the limit on files, those in or below the working folder go
    first, then those below its parent, and so on. Among equally near files, the smallest go first.
    Raises PackError if Git can't list a repository.
    """
    start = collector.script.parent if _holds_home(collector.cwd) else collector.cwd
    if _holds_home(start):
        return {}, warning_note(
            f"{start} is or contains your home folder, so only the files that the job "
            "names are sent. To send a whole project, submit from a folder of its own"
        )
    project = _Project(start)
    paths = [*islice(project.paths(), auto_files.LOOKED_AT_MAX)]
    sizes = {
        path: os.path.getsize(path) for path in paths if path not in sent and os.path.isfile(path)
    }

    def rank(path: str) -> tuple[int, int, str]:
        return -len(os.path.commonpath([start, path])), sizes[path], path

    chosen: Sizes = {}
    excess = []
    secrets = []
    for path in sorted(sizes, key=rank):
        if sizes[path] > room or len(sent) + len(chosen) >= auto_files.FILES_MAX:
            excess.append(path)
        elif is_secret(path):
            secrets.append(path)
        else:
            chosen[path] = sizes[path]
            room -= sizes[path]

    verb = "would be" if is_dry_run else "is"
    line = (
        f"the project {verb} sent ({_amount([*sent, *chosen])}), and all members can read its files"
    )
    if secrets:
        line += f"; left out as keys or credentials: {_names(secrets)}"
    if excess:
        line += f"; {_amount(excess)} not uploaded because of the size limits: {_names(excess)}"
    if len(paths) == auto_files.LOOKED_AT_MAX:
        line += f"; the search ended after {len(paths):,} names"
    return chosen, line + (". To send more, add --file PATH" if secrets or excess else "")


def is_secret(path: str) -> bool:
    """Return whether a file's name or its beginning shows that it holds a key or a credential."""
    if any(SECRET_NAME.fullmatch(Path(each).name) for each in (path, os.path.realpath(path))):
        return True
    may_name_index = INDEX_SETTINGS.search(path)
    head = tarball.first_bytes(path, INDEX_BYTES_MAX if may_name_index else SEARCHED_BYTES)
    if may_name_index and URL_PASSWORD.search(head):
        return True
    return head.startswith(RECOVERY_KEY.encode()) or bool(SECRET_TEXT.search(head))


class _Project:
    """The project around the folder `start`."""

    def __init__(self, start: Path) -> None:
        self._start = start
        repository = _repository(start)
        self._root = repository if repository and not _holds_home(repository) else start
        self._allows = functools.cache(self._may_send)

    def paths(self) -> Iterator[str]:
        """Yield the files and some of the folders, breadth first. A path may come twice."""
        folders = deque(dict.fromkeys([self._start, self._root]))
        while folders:
            folder = folders.popleft()
            for path in filter(self._allows, map(folder.joinpath, self._entries(folder))):
                yield str(path)
                # A link to one of its own parents would be followed without end.
                if path.is_dir() and not any(map(path.samefile, path.parents)):
                    folders.append(path)

    def _entries(self, folder: Path) -> list[str]:
        """List a folder. Git lists recursively, but stops at links and at other repositories."""
        if _repository(folder) is None:
            with contextlib.suppress(OSError):
                return sorted(os.listdir(folder))
            return []
        command = ["git", "-c", "core.fsmonitor=", "ls-files", "-z", "--cached"]
        if folder.is_relative_to(self._start):
            command += ["--others", "--exclude-standard"]
        try:
            listed = subprocess.run(command, cwd=folder, capture_output=True, check=True).stdout
        except (OSError, subprocess.CalledProcessError):
            raise PackError(
                f"--as-is needs Git to list the files in {folder}, but Git is missing or failed",
                "to see why, type in that folder: git ls-files",
            ) from None
        # In a submodule that is not checked out, Git lists the folder itself.
        return [name for name in os.fsdecode(listed).split("\0") if name not in ("", "./")]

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


def _repository(folder: Path) -> Path | None:
    return next((each for each in (folder, *folder.parents) if os.path.exists(each / ".git")), None)


def _holds_home(folder: Path) -> bool:
    return Path.home().resolve().is_relative_to(folder)


def _amount(paths: list[str]) -> str:
    return f"{plural(len(paths), 'file')}, {format_size(sum(map(os.path.getsize, paths)))}"


def _names(paths: list[str]) -> str:
    return first_few([*map(os.path.relpath, paths)], auto_files.SHOWN_MAX)
