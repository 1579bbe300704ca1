"""Shows a query's progress as a one-line bar on the script's terminal.

A submitted script has no terminal. In that case the command that watches the job, such as `grid
submit`, shows the progress instead. That command labels the tasks with the names of their
functions, so `Named` gives each function a meaningful name.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from typing import Any, Generic, TypeVar

T = TypeVar("T")

BAR_CHARS = 24
_ERASE = "\r\x1b[K"


class Named(Generic[T]):
    """A wrapper that gives a task's function the name to show in the job's progress."""

    def __init__(self, name: str, function: Callable[..., T]) -> None:
        self.__name__ = self.__qualname__ = name
        self._function = function

    def __call__(self, *arguments: Any) -> T:
        """Call the wrapped function."""
        return self._function(*arguments)


def counted(results: Iterator[T], title: str, total: int) -> Iterator[T]:
    """Yield the `total` items of `results`, and meanwhile show a bar if stderr is a terminal."""
    if not (sys.stderr and sys.stderr.isatty()):
        yield from results
        return
    try:
        for done in range(total):
            bar = ("━" * (BAR_CHARS * done // total)).ljust(BAR_CHARS, "·")
            print(f"{_ERASE}{title}  {bar}  {done}/{total}", end="", file=sys.stderr, flush=True)
            yield next(results)
        yield from results
    finally:
        print(_ERASE, end="", file=sys.stderr, flush=True)
