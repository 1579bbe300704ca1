"""Lists the files that lie near a script but are not sent with its job.

A script may call `os.path.exists` or `os.listdir` for files that were not packed. On another
machine it would find nothing, and might silently compute a wrong result. The job therefore carries
the names of these files. Such a call can then fail with an error, which explains that the file was
not sent.

Only names are sent, and never names that begin with a dot. If the script's source has no call that
inspects the file system, its folders are not scanned at all.
"""

from __future__ import annotations

import contextlib
import os
import re
from collections import deque
from collections.abc import Container, Iterable
from itertools import islice
from pathlib import Path

from grid.ipc.patterns import PEER_HOME

NAMES_MAX = 5_000
"""The scan stops after this many names. A folder that has not been scanned by then is listed
without its contents.
"""
ASKING = re.compile(
    rb"\b(?:exists|is_?file|is_?dir|get[acm]time|getsize|stat"
    rb"|listdir|scandir|iterdir|f?walk|r?i?glob)\b"
)
"""Matches the names of functions that check for files or list folders."""


def asks(sources: Iterable[Path]) -> bool:
    """Return whether one of these source files may check for files or list folders."""
    return any(path.suffix == ".py" and ASKING.search(path.read_bytes()) for path in sources)


def unsent(
    folders: Iterable[Path], sent: Iterable[str], known: Container[str]
) -> tuple[list[str], list[Path]]:
    """Scan `folders`, and return two lists: the paths that are not sent, and the empty folders.

    All paths are absolute. A returned path that ends in "/" is a folder whose content was not
    listed. `sent` holds the files and folders that the job includes. `known` holds paths to skip,
    because the user has already been warned that they are not sent.
    """
    there = {*sent}
    for parent in map(Path, {*map(os.path.dirname, there)}):
        there.update(map(str, (parent, *parent.parents)))
    queue = deque(dict.fromkeys(map(str, folders)))
    seen = {*queue}
    names: list[str] = []
    empty: list[Path] = []
    while queue and len(names) < NAMES_MAX:
        folder = queue.popleft()
        entries = _entries(folder)
        if len(entries) > NAMES_MAX and folder not in there:
            names.append(f"{folder}/")
            continue
        if not entries:
            empty.append(Path(folder))
        for entry in entries:
            if entry.path in known or entry.path in seen:
                continue
            if not entry.is_dir():
                names += [entry.path] if entry.path not in there else []
            elif not _is_private(entry.path):
                names += [entry.path] if entry.path not in there else []
                if entry.is_symlink():
                    names.append(f"{entry.path}/")
                else:
                    queue.append(entry.path)
                    seen.add(entry.path)
    return [*names, *(f"{folder}/" for folder in queue if folder not in there)], empty


def _entries(folder: str) -> list[os.DirEntry[str]]:
    with contextlib.suppress(OSError), os.scandir(folder) as found:
        entries = sorted(islice(found, NAMES_MAX + 1), key=lambda entry: entry.name)
        return [
            entry
            for entry in entries
            if not entry.name.startswith((".", "__pycache__")) and _is_plain(entry)
        ]
    return []


def _is_plain(entry: os.DirEntry[str]) -> bool:
    # These checks raise OSError for a symbolic link that points to itself.
    with contextlib.suppress(OSError):
        return entry.is_dir() or entry.is_file()
    return False


def _is_private(folder: str) -> bool:
    """Return whether the folder is a virtual environment or a peer's home. Neither is ever sent."""
    return os.path.exists(f"{folder}/pyvenv.cfg") or all(
        os.path.exists(f"{folder}/{name}") for name in PEER_HOME
    )
