"""Gives a process's copy of the job's folder a placeholder for each file that was not sent.

`grid.worker.child.placeholders` explains the design, and watches the copy from the fork server.
This module is the side of the script's process and of the workers. They keep three rules:

- Placeholders that can't be watched are removed before any of the user's code runs. The files are
  then absent, and only Python's lookups are guarded (`unsent_hooks.py`).
- Nothing is handed to the peer for keeping before a `check`. If zeros may have been read, the
  fork server kills the process instead of answering.
- The grid reads and resets the job's files only while the watch is `paused`.

A *name* is a path relative to the copy.
"""

from __future__ import annotations

import contextlib
import enum
import errno
import os
import socket
import threading
from collections.abc import Iterable, Iterator
from os import lstat, unlink  # These are the functions without the grid's patches.

import msgspec

from grid.api.patches import exists
from grid.ipc import frames, patterns, project_listing, wire
from grid.ipc.placeholder_layout import SHARED, are_wanted, complete
from grid.ipc.project_listing import Listing
from grid.platform import holding, placeholders, processes

YES, NO = b"y", b"n"


class Action(enum.IntEnum):
    """The things that a process asks of the fork server. Each is answered with `YES` or `NO`."""

    WATCH = enum.auto()
    """Begin to watch the copy. The answer says whether that is possible."""
    CHECK = enum.auto()
    """Judge all events so far."""
    CHECK_LINKS = enum.auto()
    """Also examine each placeholder, because one may have been used through a hard link."""
    CHECK_FILE = enum.auto()
    """Also examine one file, which may be a hard link to a placeholder that was removed."""
    PAUSE = enum.auto()
    """Check, mark the removed files, and allow reading the appended ones until `RESUME`. The answer
    says whether `DETACH` must follow.
    """
    DETACH = enum.auto()
    """Cut the zeros off the files that were appended to. The process's programs are held."""
    RESUME = enum.auto()
    RESET = enum.auto()
    """Resume, and recreate the placeholders whose changes the process has undone."""


class Request(msgspec.Struct, array_like=True):
    """A message to the fork server. The fields after `name` belong to `Action.WATCH`."""

    action: Action
    name: bytes = b""
    """The file of `Action.CHECK_FILE`."""
    setup: wire.Setup | None = None
    umask: int = 0
    has_log: bool = False
    """True if the kernel reports how this process's programs open files for writing."""


root = ""
"""The path of this process's copy if that has placeholders, and otherwise ""."""
_listing = Listing()
_connection: socket.socket | None = None
_pid = 0
"""The process that may use the connection. Its forks must not."""
_lock = threading.Lock()


def connect(descriptor: int) -> None:
    """Give a newly forked process its end of the connection to the fork server."""
    global _connection, _pid
    _connection, _pid = socket.socket(fileno=descriptor), os.getpid()


def lay_out(setup: wire.Setup) -> None:
    """Create this process's placeholders if it is to have any. `watch` must follow."""
    global root, _listing
    if not are_wanted(setup):
        return
    root, _listing = setup.code, project_listing.read(setup.unsent)
    work = os.path.dirname(root)
    try:
        os.makedirs(root, exist_ok=True)
        if not placeholders.can_exist_in(work):
            raise OSError(errno.EOPNOTSUPP, f"{work} can have no placeholders")
        if not (os.path.ismount(root) and exists(f"{os.path.dirname(work)}/{SHARED}")):
            complete(root, _listing, setup.base_snapshot)
    except OSError:
        _give_up(setup)


def watch(setup: wire.Setup, *, has_log: bool, can_be_watched: bool) -> None:
    """Have the fork server watch the placeholders, or else remove them."""
    global _connection
    without_secrets = msgspec.structs.replace(setup, env={}, argv=(), inherited=b"")
    request = Request(Action.WATCH, b"", without_secrets, processes.umask(), has_log)
    if root and not (can_be_watched and _ask(request)):
        _give_up(setup)
    if _connection is not None and not root:
        _connection.close()
        _connection = None


def _give_up(setup: wire.Setup) -> None:
    global root
    for name, _ in _listing.unsent_below():
        discard(f"{root}/{name}")
    for name in reversed(folders()):
        if not exists(f"{setup.base_snapshot}/{name}"):
            with contextlib.suppress(OSError):
                os.rmdir(f"{root}/{name}")
    root = ""


def folders() -> list[str]:
    """Return the names of the folders that this copy may have only for their placeholders."""
    if not root:
        return []
    return sorted({*_listing.holders, *_listing.unsent_folders} - {""})


def is_hidden(path: str, status: os.stat_result) -> bool:
    """Return True if the file with this absolute path and status may hold a placeholder's zeros."""
    if not root:
        return False
    if placeholders.is_stamped(name := path[len(root) + 1 :], status):
        return True
    if placeholders.may_be_one(status) and exists(f"{root}/{patterns.MARKS}"):
        _ask(Request(Action.CHECK_FILE, os.fsencode(name)))
    return False


def discard(path: str) -> None:
    """Remove the placeholder at this absolute path, if there is one."""
    with contextlib.suppress(FileNotFoundError, NotADirectoryError):
        if root and is_hidden(path, lstat(path)):
            unlink(path)


def concern(names: Iterable[str]) -> bool:
    """Return True if the fork server may have to act on a use of the files with these names."""
    # The name "", which stands for lost events too, is among the holders.
    return exists(f"{root}/{patterns.MARKS}") or any(
        name.startswith(patterns.MARKS) or name in _listing.holders or _listing.unsent(name)
        for name in names
    )


def is_unsent_file(name: str) -> bool:
    """Return True if the user has an unsent file of this name."""
    entry = _listing.unsent(name)
    return entry is not None and not entry.is_folder


def size_of(name: str) -> int:
    """Return the size of the user's unsent file of this name."""
    entry = _listing.unsent(name)
    return entry.size if entry else 0


def check(action: Action = Action.CHECK) -> None:
    """Return only if this process and its programs have read no placeholder."""
    if root:
        _ask(Request(action))


@contextlib.contextmanager
def paused(end: Action = Action.RESUME) -> Iterator[None]:
    """Check, and let the block read and write the job's files as if there were no placeholders."""
    if root and _ask(Request(Action.PAUSE)):
        with holding.held():
            _ask(Request(Action.DETACH))
    try:
        yield
    finally:
        check(end)


def _ask(request: Request) -> bool:
    if _connection is None or os.getpid() != _pid:
        return False
    with _lock:
        _connection.sendall(frames.encode(request))
        if not (answer := _connection.recv(1)):
            # The fork server is gone, and this process is about to be killed with it.
            os._exit(1)
    return answer == YES
