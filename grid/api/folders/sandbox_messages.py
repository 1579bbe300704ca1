"""What a script is told when it meets the sandbox's walls. Nothing here enforces them.

Rules:
- an error gets a note that says what to type;
- a folder that is hidden never passes for an empty one;
- only the job's own code is told. What libraries look for by themselves isn't missed.
"""

from __future__ import annotations

import errno
import inspect
import os
import re
import shlex
from stat import S_ISDIR
from types import FrameType
from typing import Final

from grid.api import patches
from grid.api.errors import GridError
from grid.api.folders import outside_writes
from grid.ipc import wire

_OFFLINE: Final = (
    r"(?i)network is unreachable|name resolution|name or service not known|connection refused|connect call failed"
    r"|(resolve|translate) host|dns error|broker transport failure|failed to download"
)
"""In the messages of Python and of libraries."""
_MISSING: Final = r"(?i)no such|not ?found|no files|not exist|non-existent|read-only|open|were empty|find|not a (file|dir)"
_WRITING: Final = r"(?i)cannot save|for writing|(cannot|unable to) create"
_NAMELESS: Final = "unable to open database file|no such table"
"""SQLite doesn't say which file it means, and makes an empty one where it can."""
_SEARCHING: Final = "glob", "walk", "select"
"""In the names of the functions that take a folder that they can't list for an empty one."""
_ASKING: Final = "exists", "isdir", "isfile", "is_dir", "is_file"
_ON_BEHALF: Final = "os", "genericpath", "glob", "pathlib"
ITEMS_MAX: Final = 32
"""So many items of a list among a call's arguments are looked at. A longer list is data."""


def hides(path: str, sandbox: wire.Walls) -> bool:
    """Return whether the machine may have something else at this path than the job sees."""
    return bool(hidden_by(path, sandbox))


def hidden_by(path: str, sandbox: wire.Walls) -> str:
    """Return the facade or private folder that hides a path, or ""."""
    path = os.path.abspath(path)
    while path != "/" and not os.access(path, os.F_OK):
        if outside_writes.current.has_removed(path):
            return ""
        path = os.path.dirname(path)
    path = os.path.realpath(path)
    return path if path in sandbox.facades or path in sandbox.private else ""


def how_to_share(folder: str, mode: str = "") -> str:
    """Return what to type so that jobs see a folder. mode: "" or ":rw"."""
    share = shlex.quote(folder + mode)
    return f"grid leave; grid join -d --share {share} (without a grid: GRID_SHARE={share} grid submit ...)"


def not_shown(path: str, setup: wire.Setup, mode: str = "", by_folder: bool = False) -> str:
    """Return a line about a path that is hidden. mode: "" or ":rw". by_folder: the same line for
    all files of a folder.
    """
    if outside_writes.current.elsewhere(path):
        return f"the sandbox on {setup.name} lacks what tasks on other machines wrote to {path}: use a relative path"
    is_file = "." in os.path.basename(path)[1:] and os.path.dirname(path) != "/"
    # never suggest the whole home
    is_alone = setup.walls is not None and os.path.dirname(path) in setup.walls.private
    share = os.path.dirname(path) if is_file and not is_alone else path
    what = share if by_folder else path
    return f"the sandbox on {setup.name} hides {what}: if that machine has it, type there: {how_to_share(share, mode)}"


def read_only(path: str, setup: wire.Setup) -> str:
    """Return a line about a path that can't be written."""
    how = "write to a relative path, which comes home"
    if not os.path.isabs(path) or path.startswith(os.path.dirname(setup.spool)):
        return (
            f"the sandbox keeps inputs and the machine's files read-only: {how}, under a new name"
        )
    folder = os.path.dirname(path).rstrip("/") or path
    return f"the sandbox on {setup.name} is read-only there: {how}, or type on that machine: {how_to_share(folder, ':rw')}"


def no_network(session: bool) -> str:
    """Return a line about the network. session: of `grid.connect`."""
    how = "grid.connect(network=True)" if session else "grid submit --network"
    allow = "grid leave; grid join -d --allow-network"
    return f"the sandbox has no network: ask for it with {how}, on machines that allow it ({allow})"


def note(error: BaseException, setup: wire.Setup, session: bool) -> str:
    """Return what to do about an error if the sandbox may have caused it, else "". session: of
    `grid.connect`.
    """
    if setup.walls is None or isinstance(error, SystemExit):
        return ""
    try:
        text = f"{error} {getattr(error, 'stderr', '')}"
        name = getattr(error, "filename2", None) or getattr(error, "filename", None)
    except Exception:  # a class of the script's
        return ""
    if not setup.walls.network and re.search(_OFFLINE, text):
        return no_network(session)
    if isinstance(error, OSError) and error.errno == errno.EXDEV:
        return (
            "the sandbox has these two folders on different mounts: use shutil.move or shutil.copy"
        )
    if name is None and re.search(_MISSING, f"{type(error).__name__} {text}"):
        named = [
            *map(
                os.path.expanduser, re.findall(r"""(?:^|[\s'"]|file://)(~?/[^\s'":,*\0]+)""", text)
            )
        ]
        name = next((each for each in named if hides(each, setup.walls)), next(iter(named), None))
    if (
        name is None
        and re.search(_NAMELESS, text)
        and ("table" not in text or outside_writes.current.left())
    ):
        return f"the sandbox on {setup.name} hides the machine's files: use a relative path, or {how_to_share('FOLDER')}"
    path = os.fsdecode(name) if isinstance(name, str | bytes | os.PathLike) else ""
    if os.strerror(errno.EROFS) in text:
        return read_only(path, setup)
    is_hidden = (
        os.path.isabs(path)
        and "\0" not in path
        and (hides(path, setup.walls) or outside_writes.current.elsewhere(path))
    )
    return not_shown(path, setup, ":rw" if re.search(_WRITING, text) else "") if is_hidden else ""


def is_job_code(frame: FrameType, setup: wire.Setup) -> bool:
    """Return whether a frame runs the job's own code, or calls a task's function."""
    module, file = str(frame.f_globals.get("__name__")), str(frame.f_globals.get("__file__"))
    folders = setup.code + "/", os.path.dirname(setup.script) + "/"
    is_own = (
        file.startswith(folders) and "site-packages" not in file and not module.startswith("grid.")
    )
    return is_own or module in ("__main__", "grid.worker.child.tasks")


def entry_frame(call: patches.Call, setup: wire.Setup) -> FrameType | None:
    """Return the frame of the library function through which the job's own code has made this call.

    Return None if the job has made the call itself, or if none of its code is on this thread's
    stack.
    """
    entry = None
    for frame in call.callers():
        if is_job_code(frame, setup):
            return entry
        entry = frame
    return None


def texts_from_job(call: patches.Call, setup: wire.Setup) -> list[str]:
    """Return the strings and paths that the job's own code has passed on the way to this call."""
    if (entry := entry_frame(call, setup)) is not None:
        names, rest, keywords, values = inspect.getargvalues(entry)
        given = [
            *map(values.get, names),
            *values.get(rest or "", ()),
            *values.get(keywords or "", {}).values(),
        ]
    elif call.frame is not None and is_job_code(call.frame, setup):
        given = [*call.args, *call.kwargs.values()]
    else:
        return []
    given += [item for each in given if isinstance(each, list | tuple) for item in each[:ITEMS_MAX]]
    return [os.fsdecode(each) for each in given if isinstance(each, str | bytes | os.PathLike)]


class Lookups:
    """Keeps a hidden file from passing for a missing one, and a hidden folder for an empty one."""

    def __init__(self, setup: wire.Setup, sandbox: wire.Walls) -> None:
        self._setup = setup
        self._sandbox = sandbox

    def guard(self) -> None:
        """Check the job's lookups from now on."""
        patches.observe("os.stat", after=self._after_stat)
        patches.observe("os.listdir", before=self._check)
        patches.observe("os.scandir", before=self._check)

    def _after_stat(self, call: patches.Call) -> None:
        if isinstance(call.error, FileNotFoundError):
            self._check(call)
        elif call.error is None and S_ISDIR(call.result.st_mode):
            outside_writes.current.use_folder(_absolute_argument(call))

    def _check(self, call: patches.Call) -> None:
        if not (path := _absolute_argument(call)) or (through := self._asked_through(call)) is None:
            return
        if outside_writes.current.elsewhere(path) and "makedirs" not in through:
            raise GridError(not_shown(path, self._setup)) from None
        if not hides(path, self._sandbox):
            return
        if path in self._sandbox.private:  # the job may be looking for files of its own
            outside_writes.current.warn(not_shown(path, self._setup))
        elif os.access(path, os.F_OK) or any(
            word in function for function in through for word in _SEARCHING
        ):
            raise GridError(not_shown(path, self._setup)) from None
        elif through and through[-1] in _ASKING:
            outside_writes.current.warn(not_shown(path, self._setup))

    def _asked_through(self, call: patches.Call) -> list[str] | None:
        """Return the standard library's functions through which the job's own code asks; None if it
        doesn't.
        """
        through: list[str] = []
        for frame in call.callers():
            if str(frame.f_globals.get("__name__")).partition(".")[0] not in _ON_BEHALF:
                return through if is_job_code(frame, self._setup) else None
            through.append(frame.f_code.co_name)
        return None


def _absolute_argument(call: patches.Call) -> str:
    """Return the call's path if it was given as an absolute one, and "" otherwise."""
    path = call.argument(0, "path")
    return (
        call.path() if isinstance(path, str | bytes | os.PathLike) and os.path.isabs(path) else ""
    )
