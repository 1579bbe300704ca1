"""One line on the script's terminal that says how far a query is.

A submitted script has no terminal: there the command that follows the job shows its stages.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator
from typing import TypeVar

T = TypeVar("T")

BAR_CHARS = 24
_ERASE = "\r\x1b[K"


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
