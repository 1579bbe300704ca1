"""Recognises the files that hold keys or credentials, by their names and their contents.

All members of a grid can read what a job is sent. Such a file is therefore sent only if the user
names it, and no advice suggests sending it. The checks know the usual names and formats, so they
can miss a secret, and other rules must not rely on them alone.
"""

from __future__ import annotations

import functools
import glob
import os
import re
from collections import deque
from collections.abc import Iterator
from contextlib import suppress
from itertools import islice
from typing import TYPE_CHECKING, Final

from grid.ipc import advice
from grid.ipc.patterns import RECOVERY_KEY, SECRET_PATH, is_hidden
from grid.packing import tarball
from grid.packing.repositories import Encryption

if TYPE_CHECKING:
    from grid.packing.auto_files import FileCollector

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
SECRET_SETTING: Final = re.compile(
    rb"(?im)(passw(or)?d|passphrase|(?<![a-z])(pass|pwd?)|secret|token|credentials?|auth"
    rb"|(api|access|private)[-_]?key)(?:[-_](?:key|id))?[\"'\]]*[ \t]*(=|:|<-)[ \t]*"
    # The workflows of CI services have references, permissions and switches under such names.
    rb"(?!\$\{\{|(?:read|write|none|true|false)$)[^\s,;]"
    rb"|://[^\s/:@]*:(?!\$)[^\s/@]+@"
    # These are the formats of .netrc and .pgpass.
    rb"|\b(login|user)\s+\S+\s+password\s|^[^\s:]+:(\d+|\*)(:[^\s:]+){3}$"
)
"""Matches a setting such as `db_password = x`, and a URL of any kind with a password. Only dotfiles
are searched for it, because it would match much ordinary code.
"""
FILES_SEARCHED_MAX: Final = 200
"""Before a folder is suggested, the contents of this many of its files are searched."""
NAMES_SEARCHED_MAX: Final = 2_000
"""The names of this many are checked, which takes about as long."""


def withhold(collector: FileCollector) -> None:
    """Keep secrets here even if a folder or a pattern that the job mentions includes them."""
    is_encrypted = collector.is_encrypted = Encryption().covers
    collector.is_withheld = functools.cache(lambda path: is_secret(path) or is_encrypted(path))


def objection(path: str) -> str:
    """Return the advice to give instead of suggesting `--file PATH`, or "" if that is harmless.

    `path` is the absolute path of a file or a folder, or a pattern.
    """
    path = path.removesuffix("/**").removesuffix("/*") or "/"
    if reason := advice.objection(path):
        return reason
    if os.path.isfile(path):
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


def is_secret(path: str) -> bool:
    """Return whether a file's path or its beginning shows that it holds a key or a credential."""
    if any(SECRET_PATH.search(each) for each in (path, os.path.realpath(path))):
        return True
    is_dotfile = is_hidden(os.path.relpath(path), is_file=True)
    may_name_index = is_dotfile or INDEX_SETTINGS.search(path)
    head = tarball.first_bytes(path, INDEX_BYTES_MAX if may_name_index else SEARCHED_BYTES)
    if may_name_index and URL_PASSWORD.search(head):
        return True
    if is_dotfile and SECRET_SETTING.search(head):
        return True
    return head.startswith(RECOVERY_KEY.encode()) or bool(SECRET_TEXT.search(head))
