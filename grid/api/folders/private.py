"""A sandbox's own /tmp and home, and how what tasks leave there travels to the script
(`leftovers.py`).

All workers of a sandbox share these folders, and the kernel doesn't say who wrote a file. So they
keep one journal. Rules:

- any other result may be lost, so each one brings all bytes that its task may have written: what
  changed while it ran, unless another task has opened the file, named it to a program or is using a
  folder of its own;
- what a sandbox can't afford to send is named, so that the script knows what it lacks;
- a task names what it has removed: another run of it may have been cut short, and left that behind;
- what libraries keep for themselves stays: known caches, and hidden folders that the job's own code
  has not asked for.
"""

from __future__ import annotations

import contextlib
import fcntl
import functools
import json
import os
import re
import stat
import zlib
from collections.abc import Callable, Iterator
from typing import Final, NamedTuple

from grid.api.folders import changes
from grid.api.folders.changes import LEFTOVER, Change
from grid.api.folders.watcher import Watch
from grid.ipc import wire

SENT_BYTES_MAX: Final = 512 << 20
"""By one sandbox: it may be temporary files. One file gets a quarter of the rest, so that small
ones still fit.
"""
SMALL_BYTES: Final = 4 << 10
"""So small a file goes whole with each result that names it, and isn't counted."""
REPEATED_BYTES_MAX: Final = 1 << 30
"""Sent by one sandbox although they went with another result, too: with many workers that
multiplies.
"""
HELD_MAX: Final = 1000
"""Files that one task marks as its own; the kernel keeps locks in a list."""
_CACHES: Final = (
    r"\.cache|\.git|__pycache__|site-packages|conda-meta|pyvenv\.cfg|(hsperfdata|torchinductor)_.*|(ompi|pmix)\..*"
    r"|(scikit_learn|nltk|nilearn|mne|seaborn|gensim)[-_]data|tensorflow_datasets|tfhub_modules"
)


class Version(NamedTuple):
    """A file as a worker saw it."""

    sandbox: str
    name: str
    number: int  # grows within a sandbox
    base: int  # the number of the version since which it has only grown
    size: int = -1  # -1: it was removed
    start: int = 0  # of the bytes that are new to the journal or, in a result, to its worker
    checksum: int = -1  # -1: it is too large to be sent
    mode: int = 0
    # of its last change; -1: it may change again within the same tick of the clock
    time_ns: int = -1
    changed_ns: int = 0  # the same, also then
    held: bool = False  # by a task that has ended: it is no running task's scratch file


class Private:
    """The folders. A file's name is the same on all machines: "tmp/a.csv", "home/a.csv"."""

    def __init__(self, setup: wire.Setup, sandbox: wire.Walls) -> None:
        self.setup = setup
        self.sandbox = sandbox
        self.roots = {
            path: path[1:] if path in ("/tmp", "/var/tmp") else "home" for path in sandbox.private
        }
        self._claimed: set[str] = set()

    def name(self, path: str) -> str:
        """Return the name of what is at an absolute path; "" if that isn't private."""
        for folder in sorted((*self.roots, *self.sandbox.mounted), key=len, reverse=True):
            if f"{path}/".startswith(f"{folder}/"):
                return self.roots[folder] + path[len(folder) :] if folder in self.roots else ""
        return ""

    def files(self, path: str, enter: Callable[[str], object] = id) -> Iterator[str]:
        """Yield the paths of the job's own files at or below a path. `enter` gets each folder
        before it is listed.
        """
        left = [path] if path in self.roots or self._is_own(path) else []
        while left:
            with contextlib.suppress(OSError):
                mode = os.lstat(path := left.pop()).st_mode
                if stat.S_ISREG(mode):
                    yield path
                elif stat.S_ISDIR(mode):
                    enter(path)
                    left += filter(self._is_own, (f"{path}/{name}" for name in os.listdir(path)))

    def _is_own(self, path: str) -> bool:
        name = os.path.basename(path)
        if path in self.sandbox.mounted or re.fullmatch(_CACHES, name):
            return False
        return (
            not name.startswith(".")
            or not os.path.isdir(path)
            or os.access(self._marker(name), os.F_OK)
        )

    def claim(self, path: str) -> Iterator[str]:
        """Count the hidden names in a path as the job's own. Yield the paths of those that are new
        to this process.
        """
        while self.name(path) and path not in self.roots:
            name = os.path.basename(path)
            if name.startswith(".") and name not in self._claimed and len(self._claimed) < HELD_MAX:
                self._claimed.add(name)
                with contextlib.suppress(OSError):
                    os.close(os.open(self._marker(name), os.O_WRONLY | os.O_CREAT, 0o600))
                yield path
            path = os.path.dirname(path)

    def _marker(self, name: str) -> str:
        """Return the path of the empty file that tells all processes of the sandbox that a name is
        claimed.
        """
        return os.path.join(
            self.setup.spool, f"claimed-{self.sandbox.id}-{zlib.crc32(os.fsencode(name))}"
        )


class Journal:
    """One worker's view of it. A lock on byte 0 guards the file; locks on other bytes stand for
    paths.
    """

    def __init__(self, private: Private, watch: Watch) -> None:
        self._private = private
        self._watch = watch
        self._versions: dict[str, Version] = {}
        self._reported: dict[str, Version] = {}
        self._opened: set[str] = set()  # held by earlier tasks, and perhaps still open
        self._held: set[str] = set()
        self._used: set[str] = set()
        self._removed: set[str] = set()
        self._pid = os.getpid()
        self._read = 0
        self._allowance_bytes = SENT_BYTES_MAX
        self._repeat_bytes = REPEATED_BYTES_MAX
        for root in private.roots:
            list(private.files(root, watch.notice))

    @functools.cached_property
    def _fd(self) -> int:
        path = os.path.join(self._private.setup.spool, f"left-{self._private.sandbox.id}")
        return os.open(path, os.O_RDWR | os.O_CREAT | os.O_APPEND, 0o600)

    def hold(self, path: str) -> None:
        """The running task writes this file, or has made this "folder/": others leave it alone, as
        it may yet be removed.
        """
        # a forked process would never let go
        if len(self._held) < HELD_MAX and os.getpid() == self._pid:
            self._held.add(path)
            self._try_lock(path, fcntl.LOCK_SH | fcntl.LOCK_NB)

    def use_folder(self, path: str) -> None:
        """What is in this folder may be the running task's."""
        if len(self._used) >= HELD_MAX:
            self._used.clear()
        self._used.add(path)

    def rescan(self, path: str) -> None:
        """Have the next `take` list this folder, which may not have been watched so far."""
        self._watch.elsewhere.setdefault(path, False)

    def removed(self, path: str) -> None:
        """The running task has removed this file or folder."""
        if len(self._removed) < HELD_MAX:
            self._removed.add(path)

    def _try_lock(self, path: str, kind: int) -> bool:
        try:
            fcntl.lockf(self._fd, kind, 1, 1 + hash(path) % (1 << 62))  # all workers hash alike
        except OSError:
            return False
        return True

    def skip(self) -> None:
        """A task begins after a pause: what has changed meanwhile is the script's, or other
        tasks'.
        """
        for path, is_folder in list(self._watch.elsewhere.items()):
            if not is_folder and not self._is_mine(path):
                list(self._private.files(path, self._watch.notice))
                del self._watch.elsewhere[path]

    def take(self) -> list[Change]:
        """Return what has changed since the last time."""
        touched, self._watch.elsewhere = self._watch.elsewhere, {}
        if not touched and not self._held:
            return []
        fcntl.lockf(self._fd, fcntl.LOCK_EX, 1)
        try:
            self._catch_up()
            paths = {
                file: None
                for path in touched
                for file in self._private.files(path, self._watch.notice)
            }
            paths.update((path, None) for path in touched if path in self._versions)
            if folders := tuple(f"{path}/" for path, is_folder in touched.items() if is_folder):
                paths.update((path, None) for path in self._versions if path.startswith(folders))
            return [
                change for path in paths if self._is_free(path) for change in self._report(path)
            ] + self._removals(touched)
        finally:
            self._opened.update(path for path in self._held if os.access(path, os.F_OK))
            for noted in (self._held, self._used, self._removed):
                noted.clear()
            fcntl.lockf(self._fd, fcntl.LOCK_UN)

    def _removals(self, touched: dict[str, bool]) -> list[Change]:
        # programs remove files, too
        paths = self._removed | {held.rstrip("/") for held in self._held} & touched.keys()
        return [
            Change(self._private.name(path), LEFTOVER)
            for path in paths
            if not os.access(path, os.F_OK)
        ]

    def _is_mine(self, path: str) -> bool:
        """Whether this worker may write it even if another one does."""
        return path in self._held or path in self._opened or path in self._reported

    def _is_free(self, path: str) -> bool:
        """Whether no other task has it to itself."""
        if self._is_mine(path):
            return True
        lock = path
        while self._try_lock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB) and self._try_lock(
            lock, fcntl.LOCK_UN
        ):
            path = os.path.dirname(path)
            lock = f"{path}/"
            if (
                path in self._private.roots
                or path == "/"
                or path in self._used
                or {path, lock} & self._held
            ):
                return True
        return False

    def _catch_up(self) -> None:
        data = os.pread(self._fd, os.fstat(self._fd).st_size - self._read, self._read)
        self._read += len(data)
        for line in data.splitlines():
            path, sent_bytes, repeated_bytes, *fields = json.loads(line)
            self._versions[path] = Version(*fields)
            self._allowance_bytes -= sent_bytes
            self._repeat_bytes -= repeated_bytes

    def _report(self, path: str) -> Iterator[Change]:
        old, reported = self._versions.get(path), self._reported.get(path)
        new, data = self._compare(path, old)
        is_known = (new == reported and path not in self._held) or (
            new is old and new.held and not self._is_mine(path)
        )
        if is_known or (old is None and new.size < 0):
            return
        start = (
            reported.size
            if reported is not None and reported.base == new.base and new.size > SMALL_BYTES
            else 0
        )
        sent_bytes = len(data)
        if new.checksum >= 0 and 0 < new.size - start - sent_bytes <= max(
            SMALL_BYTES, self._repeat_bytes // 4
        ):
            with contextlib.suppress(OSError), open(path, "rb") as file:
                data = (
                    whole[start:]
                    if zlib.crc32(whole := file.read(new.size)) == new.checksum
                    else data
                )
        costs = (0, 0) if new.size <= SMALL_BYTES else (sent_bytes, len(data) - sent_bytes)
        if new is not old or any(costs):
            os.write(self._fd, json.dumps([path, *costs, *new]).encode() + b"\n")
            self._catch_up()
        self._reported[path] = new
        yield Change(
            new.name,
            LEFTOVER,
            data=data,
            before=json.dumps(new._replace(start=start, held=path in self._held)).encode(),
        )

    def _compare(self, path: str, old: Version | None) -> tuple[Version, bytes]:
        """Return a file's version, which may be the old one, and as much of its end as no result
        has brought.
        """
        new = Version(self._private.sandbox.id, self._private.name(path), self._read, self._read)
        now_ns, state = changes.now_ns(), changes.state_of(path)
        if state is None or not stat.S_ISREG(state.mode):
            return old if old is not None and old.size < 0 else new, b""
        new = new._replace(
            size=state.size,
            mode=state.mode,
            time_ns=state.changed_ns if state.changed_ns < now_ns else -1,
        )
        new = new._replace(changed_ns=state.changed_ns, held=path in self._held)
        start = old.size if old is not None and old.checksum >= 0 and old.size < state.size else 0
        if (
            old is not None
            and (old.size, old.time_ns) == (state.size, state.changed_ns)
            and state.size > SMALL_BYTES
        ):
            return old, b""
        bytes_max = max(SMALL_BYTES, self._allowance_bytes // 4)
        if state.size - start > bytes_max:
            return new, b""
        try:
            with open(path, "rb") as file:
                data = file.read(state.size)
        except OSError:
            return new, b""
        checksum = zlib.crc32(data)
        if old is not None and (old.checksum, old.changed_ns, old.mode) == (
            checksum,
            state.changed_ns,
            state.mode,
        ):
            return old, b""
        if (
            old is not None
            and SMALL_BYTES < start < len(data)
            and zlib.crc32(memoryview(data)[:start]) == old.checksum
        ):
            new = new._replace(base=old.base, start=start)
        if len(data) - new.start > bytes_max:
            return new, b""
        return new._replace(size=len(data), checksum=checksum), data[new.start :]
