"""The exceptions that the grid raises in users' code, and helpers that report problems to users.

An exception that a task raises normally reaches the caller with its own type. `TaskError` and its
subclasses are for tasks that fail in another way. Stored pickles refer to these classes by module
and name, so they must not be moved.
"""

from __future__ import annotations

import contextlib
import os
import sys
import warnings

from grid.ipc.attempts import Cause
from grid.ipc.errors import FRESH_LINE
from grid.ipc.errors import PackError as PackError


class GridError(Exception):
    """The grid could not do what was asked.

    For example, the connection to the grid is lost, a stored file is missing, or a setting is
    invalid.
    """

    _cause: str = Cause.ERROR


def with_cause(error: GridError, cause: Cause) -> GridError:
    """Attach a cause to an error, and return the error."""
    # Errors are pickled and stored. A plain string keeps the module of `Cause` out of the pickle,
    # and `--verify` needs the same bytes from neighbouring releases.
    if cause is not Cause.ERROR:
        error._cause = cause.value
    return error


def cause_of(error: BaseException | None) -> Cause:
    """Return the cause that `with_cause` has attached to an error, or else `Cause.ERROR`."""
    return Cause(error._cause) if isinstance(error, GridError) else Cause.ERROR


class TaskError(GridError):
    """A task failed, and its own exception could not be sent to the caller.

    The message names the original exception. This is also the base class of the errors for tasks
    that died, timed out, ran out of memory or returned an unpicklable result. A cycle of calls to
    actors raises it too.
    """


class WorkerDied(TaskError):
    """The process that ran the task died. It was killed, crashed, or called `os._exit`."""


class TaskTimeout(TaskError, TimeoutError):
    """The task ran longer than its `task_timeout`."""


class MemoryExceeded(TaskError, MemoryError):
    """The task used more memory than it had asked for, or than its machine has for it."""


class UnpicklableResult(TaskError, TypeError):
    """The task's result can't be pickled, so it can't be sent to the caller."""


_leaders_pipe: os.stat_result | None = None
"""The pipe through which the job's leader reads stderr, if this process runs a job's script."""


def note_leaders_pipe() -> None:
    """Take note that the job's leader reads what is now this process's stderr."""
    global _leaders_pipe
    _leaders_pipe = os.fstat(2)


def fresh_line() -> None:
    """End an unfinished line of a job's stderr, such as a progress bar, before a notice."""
    # The script may have closed or replaced both `sys.stderr` and its descriptor.
    with contextlib.suppress(OSError, ValueError, AttributeError):
        if _leaders_pipe and os.path.samestat(os.fstat(2), _leaders_pipe):
            sys.stderr.flush()
            os.write(2, FRESH_LINE)


def tell(text: str) -> None:
    """Print a message from the grid to stderr."""
    fresh_line()
    print(f"grid: {text}", file=sys.stderr)


def report_unread(failed: int, name: str, error: object) -> None:
    """Report on stderr that a map failed and that the script never read its results.

    `name` is the name of the mapped function, and `error` is the first error. `failed` is the
    number of failed tasks, or 0 if the error came from iterating over the map's input.
    """
    what = f"{failed} tasks of {name}" if failed else f"the input of {name}"
    first = f"{type(error).__name__}: {error}".splitlines()[0]
    tell(
        f"{what} failed and nobody read the results; the first error: {first}. "
        "To get the traceback, read the results, as in list(grid.map(...))"
    )


def type_name(kind: type) -> str:
    """Return a class's name for a message, with its module unless the user needs none."""
    if kind.__module__ in ("builtins", "__main__"):
        return kind.__qualname__
    return f"{kind.__module__}.{kind.__qualname__}"


class RemoteTraceback(Exception):
    """The traceback of a failed task, in the attribute `text`.

    It is never raised. Python prints it as the `__cause__` of the exception that the caller gets,
    unless that has its own chain of causes. `grid.Pool` uses multiprocessing's class instead.
    """

    def __init__(self, text: str) -> None:
        super().__init__(text)
        self.text = text

    def __str__(self) -> str:
        return f'\n"""\n{self.text.rstrip()}\n"""'


BY_KIND: dict[str, type[TaskError]] = {
    "died": WorkerDied,
    "timeout": TaskTimeout,
    "memory": MemoryExceeded,
    "unpicklable": UnpicklableResult,
}
"""The exception class for each `wire.Failure.kind`, used if a task has no exception of its own."""


_warned_about: set[str] = set()


def warn(text: str, about: str = "") -> None:
    """Issue a warning, and attribute it to the line where the user's code called the grid.

    If `about` is given, only the first warning with that key is issued in this process.
    """
    if about in _warned_about:
        return
    if about:
        _warned_about.add(about)
    frame = sys._getframe(1)
    while (
        frame.f_back is not None and frame.f_globals.get("__name__", "").partition(".")[0] == "grid"
    ):
        frame = frame.f_back
    caller_globals = frame.f_globals
    registry = caller_globals.setdefault("__warningregistry__", {})
    # Python shows a warning only once for each line of code.
    if (text, UserWarning, frame.f_lineno) not in registry:
        fresh_line()
    warnings.warn_explicit(
        text,
        UserWarning,
        frame.f_code.co_filename,
        frame.f_lineno,
        caller_globals.get("__name__"),
        registry,
    )
