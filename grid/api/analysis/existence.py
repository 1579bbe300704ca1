"""Makes a recorded result depend on which files exist, if C code or a program may have looked.

A script that restarts after a failure reuses a task's recorded result if the files that the task
accessed are unchanged. Testing whether a file exists counts as an access.

The grid can't observe that C code has looked for a file and not found it. If a restarted script
then creates that file, the task's recorded result is stale, although the task never opened it.

When the script sends a function, it therefore lists each of its files a second time, with the
prefix `file_use.EXISTENCE` (see `grid.ipc.file_use`). Such an entry depends only on the file's
name. It counts as accessed if the worker has imported a package, which the worker decides, or if
the function uses C code of the standard library such as sqlite3, which this module decides.

A program may also ask unobserved for a file's size, as `test -s` does. A third entry, with the
prefix `file_use.STATUS`, counts as accessed if the worker has run a program.

A name that contains the current time gets neither entry, because no task of an earlier run could
have looked for it. Other code can only have found it in a listing of its folder, for which every
name has a last entry (`file_use.listing_of`).

For example, a task tries to open `cache.db` read-only with sqlite3, finds no such file, and goes on
without it. If the restarted script creates `cache.db`, the task must run again.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
import re
import stat
import time
from collections.abc import Container, Iterable, Iterator
from typing import Final

from grid.api.analysis.bytecode import mentioned
from grid.api.analysis.uses import Uses
from grid.ipc import file_use
from grid.ipc.wire import OwnFile

_C_MODULES: Final = frozenset({"ctypes", "dbm", "sqlite3", "_sqlite3"})
"""The standard modules whose C code opens files without Python's `open`."""
_BEGAN_S: Final = time.time()
"""About the time at which the script started, which it may have put into a file's name."""


def entries(root: str, names: Iterable[str], logs: Container[str], uses: Uses) -> Iterator[OwnFile]:
    """Yield the entries for those of the script's files below `root` that exist.

    An entry holds the prefixed name, a checksum of the fact as its version, and whether the tasks
    count as accessing it whatever the worker observes. The existence of the `logs` has no entry.
    """
    may_look = _may_look(uses)
    yield file_use.STATUS, 0, False
    for name in sorted(names):
        with contextlib.suppress(OSError):
            status = os.lstat(f"{root}/{name}")
            # The size of a folder depends on the machine's file system.
            size = status.st_size if stat.S_ISREG(status.st_mode) else -1
            folder, entry = os.path.split(name)
            yield file_use.listing_of(folder) + entry, _checksum(f"{name} {size}"), False
            if _has_time(name, _BEGAN_S) or _has_time(name, status.st_ctime):
                continue
            # Equal versions would cancel each other in the digest, so the order differs here.
            yield file_use.STATUS + name, _checksum(f"{size} {name}"), False
            if name not in logs:
                # A failed import is not seen either.
                is_used = may_look or name.endswith(".py")
                yield file_use.EXISTENCE + name, file_use.mark(name), is_used


def _checksum(fact: str) -> int:
    """Return a version for a fact. With a CRC, equal changes to two names would cancel out."""
    return int.from_bytes(hashlib.sha256(os.fsencode(fact)).digest()[:7])


def _may_look(uses: Uses) -> bool:
    """Return True if the calls may use one of `_C_MODULES`, or if that is unknown."""
    with contextlib.suppress(Exception):
        values = [get() for get in uses.values.values()]
        module_names = [
            getattr(value, key, "") for value in values for key in ("__module__", "__name__")
        ]
        return not _C_MODULES.isdisjoint([*module_names, *mentioned(uses.codes)])
    return True


def _has_time(name: str, time_s: float) -> bool:
    """Return True if a name has a date with a time, a time of day or a Unix time near `time_s`."""
    # Only the name's digits are searched, so each "." stands for any digit. The three forms are the
    # same day with any HHMM, the same HHMM with any seconds, and a Unix time of about that day.
    pattern = time.strftime(f"%y%m%d....|%H%M..|{time_s // 10**5:.0f}.....", time.localtime(time_s))
    return bool(re.search(pattern, re.sub(r"\D", "", name)))
