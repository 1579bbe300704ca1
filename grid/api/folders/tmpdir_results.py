"""Returns the results that a job leaves in `$TMPDIR`, such as a model in a folder from `mkdtemp`.

Most of what lies there is the scratch data of libraries, which must not clutter the user's folder.
But the user can find a result under a random name only if the job prints its path. The rule is
therefore that an *entry*, which is a file or folder directly in `$TMPDIR`, is returned if the job
has printed a path at or below it. For example, `$TMPDIR/run-x/model.pt` arrives as
`grid-outside/grid-tmp/run-x/model.pt`.

- A worker can't know what the script will print, and may be gone by then. It sends each entry that
  its tasks mention in their output or their results (`Sender`).
- The script's process keeps these files. At its end, it asks the leader which entries the job's
  output mentions, because it can't see what C code and programs have printed (`Receiver`).

Files are taken only from a folder that is the job's alone, so never from one that other programs
share and that `--env` has named. Nothing here fails a job: a line names the files that are left
behind.
"""

from __future__ import annotations

import contextlib
import filecmp
import os
import re
import shutil
import stat
import sys
from collections.abc import Iterable, Iterator
from io import FileIO
from itertools import islice
from os import listdir, lstat  # These are the functions without the grid's patches.
from typing import Final

from grid import msgpack
from grid.api.channel import requests
from grid.api.errors import GridError, tell
from grid.api.folders import private
from grid.api.folders.effects import TmpdirFile
from grid.ipc import advice, patterns, wire
from grid.ipc.mentions import mentioned
from grid.ipc.phrases import first_few
from grid.platform import overlays
from grid.platform.files import SHARED_MEMORY

FILES_MAX: Final = 10_000
"""The number of files that a worker sends, that the script keeps for its tasks, and that it takes
from one entry of its own. Of further files, only the entries are named.
"""
COUNTED_BYTES: Final = 4 << 10
"""A machine's allowance is used up in units of this size, so empty files count too."""
ERROR_BYTES_MAX: Final = 1 << 20
"""This much of a task's lines on stderr that name the folder is kept until the task ends."""
SEARCHED_BYTES_MAX: Final = 4 << 20
"""A result's pickle that is larger than this is data, and is not searched for paths."""
ASKED_MAX: Final = 2_000
"""The number of names in one question to the leader, which must fit into a message."""
SHOWN_MAX: Final = 5
SLURM_PREFIX: Final = "grid-slurm-"
"""The start of the name of the entry that has a Slurm script's own `$TMPDIR`, which is scratch."""
_SCRATCH: Final = (
    rf"{private.CACHES}|{private.RUNTIME_FILES}|{SLURM_PREFIX}.*"
    r"|(pymp|pip|matplotlib|joblib|pytest-of)[-_].*|ray|dask-scratch-space.*"
)
"""A pattern for the names of libraries' working files, whose paths often appear in warnings."""


class _Tmpdir:
    """This machine's `$TMPDIR`, as the process with this `setup` sees it."""

    def __init__(self, setup: wire.Setup) -> None:
        self._setup = setup
        self._folder = os.path.normpath(setup.env.get("TMPDIR") or "/tmp")
        self._real_folder = os.path.realpath(self._folder)
        # A resumable program has a third path for the folder.
        lasting = f"{overlays.UPPER}/{patterns.TEMPORARY_FOLDER}"
        self._spellings = {*map(os.fsencode, (self._folder, self._real_folder, lasting))}
        began_ns = lstat(setup.base_snapshot).st_mtime_ns
        # A workspace's sandboxes share one folder. Without a sandbox, a machine's peers do.
        owner = f"{setup.peer} {began_ns}" if setup.sandbox else _identity(self._real_folder)
        self._place = f"{os.uname().nodename} {owner}"
        """A text that is equal for the processes which share this folder."""

    def _entries(self) -> set[bytes]:
        """Return the names of the entries that may be results."""
        is_in_memory = self._setup.sandbox and advice.contains(SHARED_MEMORY, self._real_folder)
        if self._folder == self._setup.tmpdir or is_in_memory:
            with contextlib.suppress(OSError):
                return set(listdir(os.fsencode(self._real_folder)))
        return set()

    def _files(self, entry: bytes) -> Iterator[tuple[str, os.stat_result]]:
        """Yield the name and the status of each file at or below an entry."""
        top = f"{self._real_folder}/{os.fsdecode(entry)}"
        for path, mode in private.walk(top, _may_be_result):
            with contextlib.suppress(OSError):
                if stat.S_ISREG(mode):
                    yield path.removeprefix(f"{self._real_folder}/"), lstat(path)


def _identity(folder: str) -> str:
    with contextlib.suppress(OSError):
        status = lstat(folder)
        return f"{status.st_dev} {status.st_ino}"
    return ""


def _may_be_result(path: str) -> bool:
    name = os.path.basename(path)
    return not re.fullmatch(_SCRATCH, name) and name not in private.INSTALLED


def _distinct(paths: list[str]) -> list[str]:
    """Return the paths without those whose files equal an earlier one."""
    kept: list[str] = []
    for path in paths:
        with contextlib.suppress(OSError):
            if not any(filecmp.cmp(path, other, shallow=False) for other in kept):
                kept.append(path)
    return kept


class Sender(_Tmpdir):
    """Collects the files of the entries that a worker's tasks mention."""

    def __init__(self, setup: wire.Setup) -> None:
        super().__init__(setup)
        self._names_folder = re.compile(b"/|".join(map(re.escape, self._spellings)) + b"/").search
        self._errors = bytearray()
        self.printed: set[bytes] = set()
        """The entries that the finished tasks have printed since the last `take`."""
        self._sent: dict[str, int] = {}
        """The ctime with which each file was last sent."""

    def note_error(self, data: bytes) -> bool:
        """Keep a running task's text from stderr for `note_end`. Return False if it is useless."""
        if len(self._errors) >= ERROR_BYTES_MAX or not self._names_folder(data):
            return False
        self._errors += data + b"\n"
        return True

    def note_end(self, output: wire.Buffer) -> None:
        """Find the entries that a task has printed, now that it has finished writing them."""
        self.printed |= self._mentioned(output)
        if self._errors:
            self.printed |= self._mentioned(bytes(self._errors))
            self._errors.clear()

    def _mentioned(self, text: wire.Buffer) -> set[bytes]:
        if not self._names_folder(text):
            return set()
        return set(mentioned(text, self._spellings, self._entries()))

    def take(self, results: Iterable[wire.Buffer]) -> list[TmpdirFile]:
        """Return the new files of the printed entries, and of those that `results` mention."""
        printed, self.printed = self.printed, set()
        text = b"\n".join(each for each in results if len(each) <= SEARCHED_BYTES_MAX)
        folders = tuple(sorted(self._spellings))
        return [
            TmpdirFile(name, self._place, folders, mode, entry in printed, data)
            for entry in sorted(printed | self._mentioned(text))
            for name, mode, data in self._new_files(entry)
        ]

    def _new_files(self, entry: bytes) -> Iterator[tuple[str, int, bytes | None]]:
        """Yield the name, mode and content of each file in an entry that has yet to be sent."""
        for name, status in self._files(entry):
            if len(self._sent) >= FILES_MAX:
                yield os.fsdecode(entry), 0, None
                return
            if self._sent.get(name) != status.st_ctime_ns:
                self._sent[name] = status.st_ctime_ns
                yield name, status.st_mode, self._read(name, status.st_size)

    def _read(self, name: str, size: int) -> bytes | None:
        """Return a file's content if this machine's allowance has room for it, and charge that."""
        # The size of this file counts the units that the machine's workers have sent.
        with contextlib.suppress(OSError), FileIO(f"{self._setup.spool}/tmpdir-sent", "a") as sent:
            left_bytes = private.SENT_BYTES_MAX - COUNTED_BYTES * os.fstat(sent.fileno()).st_size
            if size < left_bytes // 4 and not patterns.SECRET_PATH.search(name):
                sent.write(bytes(size // COUNTED_BYTES + 1))
                with FileIO(f"{self._real_folder}/{name}") as file:
                    return file.read(size)
        return None


class Receiver(_Tmpdir):
    """Keeps the files that tasks have sent, and delivers the printed ones when the script ends."""

    def __init__(self, setup: wire.Setup) -> None:
        super().__init__(setup)
        self._copies: dict[str, dict[str, str]] = {}
        """The local path of each file from elsewhere, by its name and place. It is "" if the
        content has not arrived.
        """
        self._printed: set[bytes] = set()
        """The entries that tasks have printed, perhaps to stderr, which the leader won't search."""

    def arrive(self, file: TmpdirFile) -> None:
        entry = file.name.partition("/")[0]
        if file.is_printed and len(self._printed) < FILES_MAX:
            self._printed.add(os.fsencode(entry))
        if file.place == self._place or len(self._copies) >= 2 * FILES_MAX:
            return
        if len(self._copies) >= FILES_MAX:
            file = file._replace(name=entry, data=None)
        self._spellings.update(file.folders)
        copies = self._copies.setdefault(file.name, {})
        path = copies.get(file.place) or f"{self._setup.spool}/tmpdir-{os.urandom(8).hex()}"
        copies[file.place] = ""
        if file.data is not None:
            with contextlib.suppress(OSError), FileIO(path, "w") as copy:
                os.fchmod(copy.fileno(), file.mode & 0o777 | 0o600)
                if copy.write(file.data) == len(file.data):
                    copies[file.place] = path

    def deliver(self) -> None:
        """Put the files of the printed entries into the working folder, and say so."""
        paths: dict[str, list[str]] = {}
        local = self._entries()
        remote = {name: os.fsencode(name.partition("/")[0]) for name in self._copies}
        printed = self._printed | self._in_output(sorted(local.union(remote.values())))
        left: set[str] = set()
        for entry in sorted(local & printed):
            files = self._files(entry)
            paths |= {name: [f"{self._real_folder}/{name}"] for name, _ in islice(files, FILES_MAX)}
            left.update(name for name, _ in islice(files, SHOWN_MAX))
        for name, copies in self._copies.items():
            if remote[name] in printed:
                paths[name] = _distinct([*paths.get(name, ()), *filter(None, copies.values())])
                if not all(copies.values()):
                    left.add(name)
        self._copies = {}
        delivered = self._copy_out(paths) if paths else []
        if delivered:
            tell(
                f"what the job left in $TMPDIR is in {patterns.TMPDIR_RESULTS}/: "
                f"{first_few(delivered, SHOWN_MAX)}"
            )
        if left := left.union(paths.keys() - delivered):
            tell(
                "not returned from $TMPDIR, because they are too large or may hold secrets: "
                f"{first_few(sorted(left), SHOWN_MAX)}. "
                "If you need these files, write them to a relative path"
            )

    def _in_output(self, entries: list[bytes]) -> set[bytes]:
        """Return those of the entries that the script's stdout or stderr mentions."""
        found: set[bytes] = set()
        for stream in sys.stdout, sys.stderr:
            # The script may have closed the stream, or replaced it with anything.
            with contextlib.suppress(Exception):
                stream.flush()
        for start in range(0, len(entries), ASKED_MAX):
            names = entries[start : start + ASKED_MAX]
            body = msgpack.Encoder().encode([sorted(self._spellings), names])
            with contextlib.suppress(GridError):
                answers = requests.current().ask(wire.FindPrinted, body).text
                found.update(
                    name for name, answer in zip(names, answers, strict=False) if answer == "y"
                )
        return found

    def _copy_out(self, paths: dict[str, list[str]]) -> list[str]:
        """Deliver the smallest of these files that fit into the limit, and return their names."""
        from grid.api.folders import leftovers

        delivered = []
        with contextlib.suppress(OSError):
            leftovers.close_streams(path for copies in paths.values() for path in copies)
            sizes = {name: sum(map(os.path.getsize, copies)) for name, copies in paths.items()}
            room_bytes = leftovers.BYTES_MAX
            chosen = {}
            for name in sorted(paths, key=sizes.__getitem__):
                room_bytes -= sizes[name]
                # All members can read a job's output.
                if paths[name] and room_bytes >= 0 and not patterns.SECRET_PATH.search(name):
                    chosen[name] = paths[name]
            # A copy might take the job over its limit on disk, but only a sandbox's files may move.
            transfer = shutil.move if self._setup.sandbox else shutil.copy2
            leftovers.copy_out(chosen, self._setup.workdir, patterns.TMPDIR_RESULTS, transfer)
            delivered = sorted(chosen)
        return delivered


sender: Sender | None = None
"""The sender of a worker, unless its job has no script to receive files, or compares results."""


def within(files: list[TmpdirFile], room_bytes: int) -> Iterator[TmpdirFile]:
    """Yield as many of these files as fit into a message, without the contents that don't."""
    for file in files:
        room_bytes -= COUNTED_BYTES
        if room_bytes < 0:
            return
        if len(file.data or b"") > room_bytes // 2:
            file = file._replace(data=None)
        room_bytes -= len(file.data or b"")
        yield file
