"""Exceptions and warnings for a job's author. Those of tasks reach the caller as themselves."""

from __future__ import annotations

import sys
import warnings

from grid.ipc.errors import PackError as PackError


class GridError(Exception):
    """The grid could not do what was asked: it is gone, a file is missing, an option is wrong."""


class TaskError(GridError):
    """A task failed with an exception that could not travel. The message names it."""


class WorkerDied(TaskError):
    """The process that ran the task died: it was killed, crashed, or called os._exit."""


class TaskTimeout(TaskError, TimeoutError):
    """The task ran longer than its `task_timeout`."""


class MemoryExceeded(TaskError, MemoryError):
    """The task used more memory than it may."""


class UnpicklableResult(TaskError, TypeError):
    """The task's result can't be pickled."""


def report_unread(failed: int, name: str, error: object) -> None:
    """Report on stderr that tasks, or the input of a map, failed and nobody read the results."""
    what = f"{failed} tasks of {name}" if failed else f"the input of {name}"
    first = f"{type(error).__name__}: {error}".splitlines()[0]
    print(
        f"grid: {what} failed and nobody read the results; the first error: {first}",
        file=sys.stderr,
    )


def unpicklable(value: object, error: BaseException) -> str:
    """Return what is said of a task's result that can't be pickled."""
    kind = type(value)
    name = (
        kind.__qualname__
        if kind.__module__ in ("builtins", "__main__")
        else f"{kind.__module__}.{kind.__qualname__}"
    )
    return f"the task's result, of type {name}, can't be sent: {error}"


class RemoteTraceback(Exception):
    """The traceback of a task as text: the `__cause__` of the exception that reached the caller."""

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
"""`wire.Failure.kind` → the exception for a task whose own one could not travel."""


_warned_about: set[str] = set()


def warn(text: str, about: str = "") -> None:
    """Warn at the line of the user's code that called the grid, however many of the grid's calls
    lie between.

    `about`: what this is about, if one warning about it is enough.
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
    values = frame.f_globals
    registry = values.setdefault("__warningregistry__", {})
    warnings.warn_explicit(
        text,
        UserWarning,
        frame.f_code.co_filename,
        frame.f_lineno,
        values.get("__name__"),
        registry,
    )
