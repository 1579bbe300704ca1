"""What lies beside a script and does not go along: a peer tells a script that asks for it, instead
of answering that there is nothing.

Only names travel, and only those that begin with no dot. Scripts that never ask what files there
are don't have their folders looked through.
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
"""Of folders beyond these only their own names are known."""
ASKING = re.compile(
    rb"\b(?:exists|is_?file|is_?dir|get[acm]time|getsize|stat|listdir|scandir|iterdir|f?walk|r?i?glob)\b"
)
"""In a source that asks what files there are."""


def asks(sources: Iterable[Path]) -> bool:
    """Return whether one of these modules may ask what files there are."""
    return any(path.suffix == ".py" and ASKING.search(path.read_bytes()) for path in sources)


def unsent(
    folders: Iterable[Path], sent: Iterable[str], known: Container[str]
) -> tuple[list[str], list[Path]]:
    """Return the absolute paths of what is below these folders and is not sent, and all empty
    folders.

    A path that ends in "/" is a folder of which nothing more is known. sent: files and folders that
    a peer has; known: those that the user has been told of.
    """
    there = {str(folder) for path in sent for folder in (Path(path), *Path(path).parents)}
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
    with contextlib.suppress(OSError):  # a link that leads to itself
        return entry.is_dir() or entry.is_file()
    return False


def _is_private(folder: str) -> bool:
    """Whether a folder never goes along: a virtual environment, a peer's home."""
    return os.path.exists(f"{folder}/pyvenv.cfg") or all(
        os.path.exists(f"{folder}/{name}") for name in PEER_HOME
    )
