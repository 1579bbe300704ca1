"""Remembers which of the user's files are the downloaded results of jobs.

A build, and a job with `--as-is`, get those files back (see `unsent.py`). That shows the members
nothing new, because a grid gets only its own results. A file counts as a result while its inode,
size and mtime are those of its download, so it may be renamed but not edited.

The record is a text file in the user's cache folder. A job that needs an unrecorded file fails with
the option to add, so errors are ignored.
"""

from __future__ import annotations

import os
import zlib
from collections.abc import Container, Iterable
from contextlib import suppress
from itertools import islice
from pathlib import Path
from typing import Final

import platformdirs

FILES_MAX: Final = 10_000
"""The number of latest files that are remembered. A submission looks at no more than that."""
BYTES_MAX: Final = 4 << 20
"""The older lines of the record are dropped at this size."""


def record(paths: Iterable[str], home: str) -> None:
    """Remember that the peer with this home folder has just delivered these files."""
    tag = _tag(home)
    if keys := [key + tag for key in map(key_of, islice(paths, FILES_MAX)) if key]:
        with suppress(OSError):
            _file().parent.mkdir(parents=True, exist_ok=True)
            # One write at the end of the file can't undo that of a simultaneous download.
            with _file().open("ab", buffering=0) as file:
                file.write("\n".join(["", *keys]).encode())
            if _file().stat().st_size > BYTES_MAX:
                _file().write_text("\n".join(_read()), "ascii")


def recorded(home: str = "") -> Container[str]:
    """Return the keys of the files that the peer with this home, or else any, has delivered."""
    tag = _tag(home) if home else ""
    return {line.partition("@")[0] for line in _read() if line.endswith(tag)}


def key_of(path: str) -> str:
    """Return the text by which the record knows a file, or "" if there is no such file."""
    try:
        status = os.stat(path)
    except OSError:
        return ""
    return f"{status.st_ino}:{status.st_size}:{status.st_mtime_ns}"


def _tag(home: str) -> str:
    return f"@{zlib.crc32(os.fsencode(os.path.realpath(home))):x}"


def _read() -> list[str]:
    with suppress(OSError):
        return _file().read_text("ascii", "ignore").split()[-FILES_MAX:]
    return []


def _file() -> Path:
    return platformdirs.user_cache_path("peergrid") / "downloads"
