"""One line on the script's terminal that says how far a query is.

A submitted script has no terminal: there the command that follows the job shows its stages.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from typing import Any, Generic, TypeVar

T = TypeVar("T")

BAR_CHARS = 24
_ERASE = "\r\x1b[K"


class Named(Generic[T]):
    """A task's function, under the name that a job's progress shows."""

    def __init__(self, name: str, function: Callable[..., T]) -> None:
        self.__name__ = self.__qualname__ = name
        self._function = function

    def __call__(self, *arguments: Any) -> T:
        """Call the function."""
        return self._function(*arguments)


def counted(results: Iterator[T], title: str, total: int) -> Iterator[T]:
    """Yield `total` results of tasks; the line goes when they end."""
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
