"""Keeps the files that hold keys or credentials out of a job, however they were chosen.

All members of a grid can read what a job is sent. Every file therefore passes the job's `Gate`,
which lets such a file through only if `--file` has its own name. The checks know the usual names
and formats, so they can miss a secret, and other rules must not rely on them alone.
"""

from __future__ import annotations

import functools
import glob
import os
import re
from collections import deque
from collections.abc import Iterable, Iterator
from contextlib import suppress
from itertools import islice
from pathlib import Path
from typing import Final

from grid.ipc import advice
from grid.ipc.errors import PackError
from grid.ipc.patterns import RECOVERY_KEY, SECRET_PATH, is_hidden
from grid.ipc.phrases import command
from grid.ipc.secrets import URL_LOGIN
from grid.packing import tarball
from grid.packing.repositories import Encryption
from grid.packing.terms import ConfinedSpec, FileSpec, OrderedSet

SECRET_TEXTS: Final = (
    # Code that handles keys has this heading too, but with no key after it.
    rb"-----BEGIN [A-Z0-9 ]*PRIVATE KEY[A-Z -]*(\r?\n|\Z|(\\r)?\\n\w|(?s:.){0,200}?[\w+/]{40})",
    rb"PuTTY-User-Key-File-\d",
    rb"AGE-SECRET-KEY-1\w",
    rb"client-key-data: *\w",
    rb"aws_secret_access_key *= *[A-Za-z0-9/+]{12,}\s",
    rb"AKIA(?=[A-Z]*\d)[A-Z2-7]{16}\b",
    rb"g(h[pousr]_\w{36}\b|ithub_pat_\w{40}|lpat-[\w-]{20})",
    rb"hf_[A-Za-z]{34}\b",
    rb"xox[bp]-\d{9}",
    rb"sk-(ant|proj)-[\w-]{40}",
)
"""Patterns for private keys, and for the access tokens whose issuers give them a fixed form."""
SECRET_SEARCHES: Final = [(text[:1], re.compile(text).search) for text in SECRET_TEXTS]
"""Each pattern with its first byte. A search for that byte rules most tables out at once, and a
pattern that begins with fixed text is found much faster than one with alternatives.
"""
AMBIGUOUS_NAME: Final = re.compile(r"(?i)(?<=/)([^./][^/]*\.key|token\.(csv|json|txt))\Z")
"""Matches the names that data has too, such as a vocabulary or the input of LS-DYNA or Tinker."""
KEY_LIKE: Final = re.compile(rb"\A\s*.*\s*\Z|[A-Za-z0-9+/]{20}|[\0-\x08\x0e-\x1f]")
"""Matches what may be a key: a single line, a long run of letters and digits, or binary data."""
INDEX_SETTINGS: Final = re.compile(
    r"/((pyproject|uv)\.toml|pip\.conf|Pipfile|Dockerfile|environment[^/]*\.ya?ml)$|\.lock$"
    r"|(requirements|constraints)/?[^/]*\.(txt|in)$|\.(sh|bash|sbatch|slurm)$|/Makefile$"
)
"""Matches the paths of files that may hold the URL of a private package index."""
URL_PASSWORD: Final = re.compile(b"https?" + URL_LOGIN)
"""Matches the URL of a package index with a password or a token.
Other files are not searched for it, because code and manuals have such URLs as examples.
"""
SEARCHED_BYTES: Final = 16 << 10
"""This much of each file is searched for credentials. Files of keys are smaller."""
INDEX_BYTES_MAX: Final = 32 << 20
"""This much of a file in `INDEX_SETTINGS` is searched. A lock file has URLs throughout."""
SECRET_SETTING: Final = re.compile(
    rb"(?im)(passw(or)?d|passphrase|(?<![a-z])(pass|pwd?)|secret|token|credentials?|auth"
    rb"|(api|access|private)[-_]?key)(?:[-_](?:key|id))?[\"'\]]*[ \t]*(=|:|<-)[ \t]*"
    # The workflows of CI services have references, permissions and switches under such names.
    rb"(?!\$\{\{|(?:read|write|none|true|false)$)[^\s,;]"
    # These are the formats of .netrc and .pgpass.
    rb"|\b(login|user)\s+\S+\s+password\s|^[^\s:]+:(\d+|\*)(:[^\s:]+){3}$|%b" % URL_LOGIN
)
"""Matches a setting such as `db_password = x`, and a URL of any kind with a password. Only dotfiles
and files with an `AMBIGUOUS_NAME` are searched for it, because it would match much ordinary code.
"""
FILES_SEARCHED_MAX: Final = 200
"""Before a folder is suggested, the contents of this many of its files are searched."""
NAMES_SEARCHED_MAX: Final = 2_000
"""The names of this many are checked, which takes about as long."""


class Gate:
    """Decides which of one job's files stay here. All paths are absolute."""

    def __init__(self, specs: Iterable[FileSpec] = (), folder: Path | None = None) -> None:
        """`specs` are the job's `--file` options, and `folder` is its own, if not the current."""
        self.withheld: OrderedSet = {}
        """The files that have been held back so far."""
        self._real_folder = functools.cache(os.path.realpath)
        self._named = {
            self._place(str(base / os.path.expanduser(spec)))
            for spec, base in specs
            if not isinstance(spec, ConfinedSpec)
        }
        self._is_secret = functools.cache(is_secret)
        self._is_encrypted = Encryption(folder).covers

    def admits(self, path: str) -> bool:
        """Return whether a file may be sent, and record it if not. Raises PackError."""
        place = self._place(path)
        if place in self._named:
            return True
        real = os.path.realpath(place) if os.path.islink(place) else place
        if self._is_encrypted(real) or self._is_secret(path, real):
            self.withheld[path] = None
            return False
        return True

    def require(self, paths: Iterable[str]) -> None:
        """Raise PackError unless all these files, which the job can't do without, may be sent."""
        if names := sorted(os.path.relpath(each) for each in paths if not self.admits(each)):
            raise PackError(f"the job needs {command(*names)}", advice.for_secrets(*names))

    def _place(self, path: str) -> str:
        """Return a path with the links among its folders resolved, but not a link at its end."""
        folder, name = os.path.split(path)
        return os.path.join(self._real_folder(folder), name)


def may_send(path: str) -> bool:
    """Return whether a file, as it is at this moment, passes the gate. Raises PackError.

    For many files, one `Gate` is faster, since it asks Git only once.
    """
    return Gate().admits(os.path.abspath(path))


def objection(path: str) -> str:
    """Return the advice to give instead of suggesting `--file PATH`, or "" if that is harmless.

    `path` is the absolute path of a file or a folder, or a pattern.
    """
    path = path.removesuffix("/**").removesuffix("/*") or "/"
    is_file = os.path.isfile(path)
    if is_file and advice.contains(os.getcwd(), path) and is_secret(path):
        return advice.for_secrets(os.path.relpath(path))
    if reason := advice.objection(path):
        return reason
    if is_file:
        return advice.FOR_SECRETS if is_secret(path) else ""
    for count, file in enumerate(islice(_entries_of(path), NAMES_SEARCHED_MAX)):
        if advice.is_secret_name(file) or (count < FILES_SEARCHED_MAX and is_secret(file)):
            name = os.path.relpath(file)
            return f"{name} may hold secrets, so send only the files that the job needs"
    return ""


def _entries_of(pattern: str) -> Iterator[str]:
    """Yield the matches of a folder or a pattern, and then what lies below them, except dotfiles.

    Unlike `patterns.walk`, this reads no more of a huge folder than the caller takes.
    """
    folders: deque[str] = deque()
    for path in [pattern] if os.path.isdir(pattern) else glob.iglob(pattern):
        yield path
        folders.append(path)
    while folders:
        with suppress(OSError), os.scandir(folders.popleft()) as listing:
            for entry in listing:
                if not entry.name.startswith("."):
                    yield entry.path
                    if entry.is_dir():
                        folders.append(entry.path)


def is_secret(path: str, real: str = "") -> bool:
    """Return whether a file's path or its beginning shows that it holds a key or a credential.

    A link counts as its target. `real` is the target's path, if the caller knows it.
    """
    real = real or os.path.realpath(path)
    if real != path and is_secret(real, real):
        return True
    if SECRET_PATH.search(AMBIGUOUS_NAME.sub("", path)):
        return True
    # A data set or a package may lie in a hidden folder, such as ~/.cache or .venv.
    name = path.removeprefix(f"{os.getcwd()}/").rpartition("/site-packages/")[2]
    is_dotfile = is_hidden(os.path.basename(name) if os.path.isabs(name) else name, is_file=True)
    may_name_index = is_dotfile or INDEX_SETTINGS.search(path)
    head = tarball.first_bytes(path, INDEX_BYTES_MAX if may_name_index else SEARCHED_BYTES)
    if may_name_index and URL_PASSWORD.search(head):
        return True
    if is_dotfile and SECRET_SETTING.search(head):
        return True
    may_be_key = AMBIGUOUS_NAME.search(path) and len(head) < SEARCHED_BYTES
    if may_be_key and (KEY_LIKE.search(head) or SECRET_SETTING.search(head)):
        return True
    return head.startswith(RECOVERY_KEY.encode()) or any(
        first in head and search(head) for first, search in SECRET_SEARCHES
    )
