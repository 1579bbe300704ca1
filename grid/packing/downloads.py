"""Remembers which of the user's files are the downloaded results of jobs.

A job with `--as-is` gets those files even if Git ignores them (see `unsent.py`). A file counts as a
result while its inode, size and mtime are those of its download, so it may be renamed but not
edited.

The record is a text file in the user's cache folder. A job that needs an unrecorded file fails with
the option to add, so errors are ignored, and one of two simultaneous downloads may go unrecorded.
"""

from __future__ import annotations

import os
from collections.abc import Container, Iterable
from contextlib import suppress
from itertools import islice
from pathlib import Path
from typing import Final

import platformdirs

FILES_MAX: Final = 10_000
"""The number of latest files that are remembered. A submission looks at no more than that."""


def record(paths: Iterable[str]) -> None:
    """Remember that a download has just written these files."""
    if keys := [*filter(None, map(key_of, islice(paths, FILES_MAX)))]:
        with suppress(OSError):
            _file().parent.mkdir(parents=True, exist_ok=True)
            _file().write_text("\n".join([*_read(), *keys][-FILES_MAX:]), "ascii")


def recorded() -> Container[str]:
    """Return the keys of the downloaded files."""
    return frozenset(_read())


def key_of(path: str) -> str:
    """Return the text by which the record knows a file, or "" if there is no such file."""
    try:
        status = os.stat(path)
    except OSError:
        return ""
    return f"{status.st_ino}:{status.st_size}:{status.st_mtime_ns}"


def _read() -> list[str]:
    with suppress(OSError):
        return _file().read_text("ascii", "ignore").split()
    return []


def _file() -> Path:
    return platformdirs.user_cache_path("peergrid") / "downloads"
