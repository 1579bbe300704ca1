"""Observes a job's file accesses, and publishes them as events to the other modules.

The grid must know which files a script or a task uses, for example to warn that a file was not
uploaded, or to tell which files a result depends on. No single mechanism sees every access, so this
module combines three:

- Wrappers around functions such as `open` (see `patches.py`) see the calls of this process's Python
  code. Each call is one `Event`, however many modules `subscribe` to its `Action`.
- In a worker, the kernel reports how C code and other programs open files for writing (see
  `grid.platform.open_filter`).
- inotify shows that a folder was listed, and which files may have changed (see `watcher.py`).

The last two come too late to act on a call, so `reports` returns them after the fact. For example,
after `subscribe(Action.OPEN, before=f)`, a task's `open("a.csv")` calls `f` before the file opens.
But `os.system("echo x >> a.csv")` shows up as an append only in the next `reports`.

A *program* here is any child process of the job's code. Nothing shows that C code or a program has
merely tested whether a file exists. The kernel could pause those system calls too in order to
report them, but a signal would then make them fail, and a program would take an existing file for
missing. Consumers therefore ask `has_run_programs`, and assume that a program has looked for files.
"""

from __future__ import annotations

import contextlib
import enum
import os
import shlex
import stat
import sys
from collections.abc import Callable, Iterator
from functools import partial
from os import stat as os_stat  # This is the function without the grid's patches.
from typing import Any, Final, NamedTuple

from grid.api import patches
from grid.api.folders import real_paths
from grid.api.folders.watcher import Watch
from grid.platform import files, open_filter, open_log, processes, signals
from grid.platform.open_log import Entry


class Action(enum.Enum):
    """The things that Python code does with a path. Each value names the functions that do it."""

    OPEN = ("builtins.open",)
    OPEN_DESCRIPTOR = ("os.open",)
    TEST = ("os.stat",)
    PROBE = "os.lstat", "os.access"
    """These tests are apart from `TEST`, because they matter only if files were not sent."""
    ENTER = ("os.chdir",)
    CONNECT = ("_sqlite3.connect",)
    RENAME = "os.rename", "os.replace"
    """The path is the source."""
    REMOVE_FOLDER = ("os.rmdir",)
    LIST = "os.listdir", "os.scandir"
    MATCH = "glob.iglob", "pathlib.Path.glob", "pathlib.Path.rglob"
    """The path is a pattern. `glob.glob` is covered because it calls `iglob`."""
    REMOVE = "os.remove", "os.unlink"
    REMOVE_TREE = ("shutil.rmtree",)
    MAKE_FOLDER = ("os.mkdir",)
    TRUNCATE = ("os.truncate",)
    START = "os.system", "subprocess.Popen._execute_child"
    """A program is started. The event has no path."""


class Event(NamedTuple):
    """One call of the job's Python code."""

    call: patches.Call
    given: Any
    """The path, or the command line, as the caller has passed it."""
    path: str
    """The absolute path. It is "" for a descriptor, a path relative to one, or an invalid path."""
    flags: int = 0
    """The flags of `os.open`, or those for which the mode of `open` stands."""

    @property
    def is_missing(self) -> bool:
        """True after a call that has failed because the path doesn't exist."""
        return isinstance(self.call.error, FileNotFoundError)

    @property
    def module(self) -> str:
        """The module that has made the call, directly or through helpers such as `shutil`."""
        modules = (str(frame.f_globals.get("__name__")) for frame in self.call.callers())
        return next((each for each in modules if each not in _HELPER_MODULES), "")

    def below_descriptor(self) -> Event:
        """Return the event with the `path` that a folder's descriptor implies, as in `os.fwalk`."""
        options, name = self.call.kwargs, self.given
        folder = options.get("dir_fd", options.get("src_dir_fd"))
        if isinstance(name, int):
            folder, name = name, os.curdir
        if folder is None or not name:
            return self
        with contextlib.suppress(OSError, TypeError):
            path = os.path.join(files.path_of(folder), os.fsdecode(name))
            # `shutil.rmtree` has an event of its own, and a pipe or a socket has no path.
            is_removal = self.call.frame and self.call.frame.f_globals.get("__name__") == "shutil"
            if os.path.isabs(path) and "\0" not in path and not is_removal:
                return self._replace(path=os.path.normpath(path))
        return self


Handler = Callable[[Event], object]

_PAUSABLE_ACTIONS: Final = Action.OPEN, Action.OPEN_DESCRIPTOR, Action.TRUNCATE
"""The actions whose system calls the kernel may pause in order to report them. A signal would make
a paused call fail with EINTR, so `_publish` delays signals during such a call.
"""
_HELPER_MODULES: Final = "os", "shutil", "genericpath", "posixpath", "subprocess"
"""A call through one of these modules is attributed to the code that called the module."""
_PROBING_MODULES: Final = "ctypes.util", "platform"
"""These modules run programs such as `ldconfig` and `uname`, which only describe the machine."""
_MODE_FLAGS: Final = {
    "w": os.O_WRONLY | os.O_CREAT | os.O_TRUNC,
    "a": os.O_WRONLY | os.O_CREAT | os.O_APPEND,
    "x": os.O_WRONLY | os.O_CREAT | os.O_EXCL,
    "+": os.O_RDWR,
}
"""The flags for each letter of a mode. They are added up, so "w+" has both `O_ACCMODE` bits."""

_handlers: dict[Action, tuple[list[Handler], list[Handler]]] = {}
"""The handlers of each action: those that run before the call, and those that run after it."""
_watch: Watch | None = None
"""The inotify watcher of the job's folder, once `follow` has been called."""
_reap_counter_baseline = 0
"""The value that the reap counter had at the last `forget`.

`processes.children_state` returns that counter, which grows whenever a child process is reaped. A
different value therefore shows that a program has run, even one that C code has started. To keep a
harmless child from counting, the baseline is moved forward after that child has been reaped.
"""


# ---- Python's calls ----


def subscribe(
    action: Action,
    before: Handler | None = None,
    after: Handler | None = None,
    *,
    is_first: bool = False,
) -> None:
    """Call the handlers around each call that does `action`, after earlier ones unless `is_first`.

    A handler may raise an error, which the call then raises. Functions are patched only once
    somebody subscribes, because a script that is run with `python job.py` needs few of them.
    """
    if action not in _handlers:
        _handlers[action] = [], []
        for name in action.value:
            __import__(name.partition(".")[0])
            patches.observe(name, before=partial(_publish, action, name, *_handlers[action]))
    for handlers, handler in zip(_handlers[action], (before, after), strict=True):
        if handler is not None:
            handlers.insert(0 if is_first else len(handlers), handler)


def _publish(
    action: Action, name: str, before: list[Handler], after: list[Handler], call: patches.Call
) -> None:
    """Turn a call of the function `name` into an `Event`, just before the function runs.

    The `before` handlers run at once, and the `after` handlers are scheduled for the call's end.
    """
    flags = 0
    if action is Action.OPEN:
        given = call.argument(0, "file")
        mode = str(call.argument(1, "mode", "r"))
        flags = sum(_MODE_FLAGS.get(letter, 0) for letter in mode)
    elif action is Action.OPEN_DESCRIPTOR:
        given = call.argument(0, "path")
        flags = call.argument(1, "flags")
    elif action is Action.MATCH:
        given = _pattern(call, name)
    elif action is Action.START:
        given = call.argument(0, "command") if name == "os.system" else call.argument(1, "args")
    elif action is Action.MAKE_FOLDER:
        given = call.argument(0, "path")
        flags = _MODE_FLAGS["x"] | os.O_DIRECTORY
    elif action is Action.CONNECT:
        database = call.argument(0, "database")
        given = None if str(database).startswith((":", "file:")) else database
        flags = os.O_RDWR | os.O_CREAT
    else:
        given = call.argument(0, "path", "." if action is Action.LIST else None)
    path = "" if action is Action.START else _absolute(call, given)
    event = Event(call, given, path, flags if isinstance(flags, int) else 0)
    # A truncation is paused wherever an open with the mode "w" is.
    paused_flags = _MODE_FLAGS["w"] if action is Action.TRUNCATE else event.flags
    may_pause = action in _PAUSABLE_ACTIONS and open_filter.pauses(paused_flags)
    if may_pause and not _is_pipe(event.path):
        call.context = signals.delayed()
    for handler in before:
        handler(event)
    for handler in after:
        call.after.append(partial(_call_with, handler, event))


def _call_with(handler: Handler, event: Event, _call: patches.Call) -> None:
    handler(event)


def words_of(command: Any) -> list[str]:
    """Return the words of a command, including those of a script that is passed to `sh -c`."""
    # Consuming an iterator would leave nothing for Popen. A malformed command fails by itself.
    with contextlib.suppress(TypeError, ValueError):
        if isinstance(command, str | bytes | os.PathLike):
            lexer = shlex.shlex(os.fsdecode(command), posix=True, punctuation_chars=True)
            lexer.whitespace_split = True
            return [*lexer]
        words = [] if isinstance(command, Iterator) else [*map(os.fsdecode, command)]
        is_script = words[1:2] == ["-c"] and words[0].endswith("sh")
        return words_of(" ".join(words[2:])) if is_script else words
    return []


def _is_pipe(path: str) -> bool:
    """Return True for a named pipe, whose `open` may block until a signal ends the wait."""
    with contextlib.suppress(OSError):
        return stat.S_ISFIFO(os_stat(path).st_mode)
    return False


def _pattern(call: patches.Call, name: str) -> str:
    """Return the whole pattern of a glob call, such as "data/**/*.csv", or "" if it is invalid."""
    if name == "glob.iglob":
        parts = [call.kwargs.get("root_dir") or "", call.argument(0, "pathname")]
    else:
        depth = "**" if name.endswith("rglob") else ""
        parts = [call.argument(0, "self"), depth, call.argument(1, "pattern")]
    with contextlib.suppress(TypeError):
        return os.path.join("", *map(os.fsdecode, parts))
    return ""


def _absolute(call: patches.Call, given: Any) -> str:
    """Return the value of `Event.path`. The patched function reports an invalid path itself."""
    try:
        path = os.fsdecode(given)
        is_below_descriptor = call.kwargs.get("dir_fd") is not None and not os.path.isabs(path)
        if not path or "\0" in path or is_below_descriptor:
            return ""
        # `abspath` keeps two leading slashes, which the kernel takes for one.
        return real_paths.real(os.path.abspath(path).replace("//", "/"))
    except (TypeError, OSError):
        return ""


# ---- C code and other programs ----


def follow(watch: Watch) -> None:
    """Include the listings that `watch` sees in `reports`, except for Python's own."""
    global _watch
    _watch = watch
    subscribe(Action.LIST, before=lambda event: expect_listing(event.path))


def follow_listings() -> None:
    """Begin to notice listings. That means watching all reads, so the script does it on demand."""
    if _watch is not None:
        _watch.follow_listings()


def expect_listing(path: str) -> None:
    """Keep a program's listing of the folder at this absolute path out of the next `reports`."""
    if _watch is not None:
        _watch.listings.expect(path)


def has_run_programs() -> bool:
    """Return True if this process has had a child since the last `forget`, however it began."""
    # From Python 3.14 on, any lock of multiprocessing, such as tqdm's, starts the resource tracker.
    # That process uses none of the job's files.
    module = sys.modules.get("multiprocessing.resource_tracker")
    tracker = getattr(module, "_resource_tracker", None)
    reap_counter, has_children = processes.children_state(tracker._pid if tracker else None)
    return has_children or reap_counter != _reap_counter_baseline


@contextlib.contextmanager
def own_child() -> Iterator[None]:
    """Keep a child that the grid forks and reaps in the block from counting as a program."""
    global _reap_counter_baseline
    had_programs = has_run_programs()
    yield
    if not had_programs:
        _reap_counter_baseline, _ = processes.children_state()


def excuse_probe(event: Event) -> None:
    """Handle an `Action.START`, so that a mere query about the machine doesn't count as a program.

    This applies to the programs that `_PROBING_MODULES` start. Importing PyTorch runs one, and
    would otherwise make every result depend on the whole folder.
    """
    if event.module not in _PROBING_MODULES or has_run_programs():
        return
    # The patched function is `Popen._execute_child`, so its first argument is the `Popen`.
    child = event.call.args[0]
    wait = child.wait

    def reap(timeout: float | None = None) -> int:
        global _reap_counter_baseline
        status: int = wait(timeout)
        _reap_counter_baseline, _ = processes.children_state()
        return status

    child.wait = reap


def reports(log: str, remove: bool) -> Iterator[Entry]:
    """Yield what C code and programs have done: how they opened files, and what they listed.

    `log` is the file in which the kernel's reports about this process are collected (see
    `grid.platform.open_log`). With `remove`, that file is deleted.
    """
    yield from open_log.read(log, remove)
    if _watch is not None and _watch.listings.found and has_run_programs():
        yield from (Entry(open_log.LISTED, name or ".") for name in sorted(_watch.listings.found))


def forget() -> None:
    """Forget what programs have done so far, as at the end of a task."""
    global _reap_counter_baseline
    _reap_counter_baseline, _ = processes.children_state()
    if _watch is not None:
        _watch.listings.found.clear()
