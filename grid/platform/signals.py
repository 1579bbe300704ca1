"""Delays signals during a system call that the seccomp filter of `open_filter.py` may pause.

A signal makes a paused call fail with EINTR. That is harmless in Python, which repeats the call,
but C code may not expect it. The grid can't tell the two cases apart, and runs the task again after
any interruption. Delaying the signal avoids those needless reruns.
"""

from __future__ import annotations

import contextlib
from _signal import (  # type: ignore[import-not-found]
    SIG_BLOCK,
    SIG_SETMASK,
    pthread_sigmask,
    valid_signals,
)
from collections.abc import Callable, Iterator
from io import FileIO
from typing import Final, TypeVar

_File = TypeVar("_File")
_ALL: Final = valid_signals()
"""The module `signal` is avoided, because it takes a microsecond to wrap each of these numbers."""

has_filter = False
"""True if the kernel pauses some calls of this process."""


@contextlib.contextmanager
def delayed() -> Iterator[None]:
    """Delay this thread's signals until the block ends."""
    # Blocking the signals runs pending handlers, which may raise. The mask is therefore read first.
    mask = pthread_sigmask(SIG_BLOCK, ())
    try:
        pthread_sigmask(SIG_BLOCK, _ALL)
        yield
    finally:
        pthread_sigmask(SIG_SETMASK, mask)


def refuse() -> None:
    """Block all signals for good in a thread of the grid that runs none of the user's code.

    The kernel would otherwise give that thread a signal that the main thread has delayed. Python
    might then learn of it only after the program has removed its handler, and print an error.
    """
    pthread_sigmask(SIG_BLOCK, _ALL)


def undisturbed(opener: Callable[..., _File]) -> Callable[..., _File]:
    """Return a version of a function that opens files, which no signal can interrupt."""

    def call(*args: object, **kwargs: object) -> _File:
        if not has_filter:
            return opener(*args, **kwargs)
        with delayed():
            return opener(*args, **kwargs)

    return call


open_raw = undisturbed(FileIO)
"""Opens one of the grid's own files, unseen by patches and undisturbed by signals."""
