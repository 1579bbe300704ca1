"""Collects a task's warnings for a caller that intercepts them.

A script may capture warnings, for example with `warnings.catch_warnings`. The warnings of its tasks
are then sent back with their results. See `grid.api.settings.warning_hooks` for the caller's side.
A warning that can't travel with a result is printed to stderr, so none is lost.
"""

from __future__ import annotations

import sys
import traceback
import warnings
from collections.abc import Callable
from typing import Final

from grid.api.pickling import paths, serialize
from grid.api.pickling.pickler import cloud_dumps
from grid.api.session import current
from grid.api.settings.warning_hooks import print_warning
from grid.ipc.masking import masked

BYTES_MAX: Final = serialize.EXCEPTION_BYTES_MAX // 4
"""The limit on the pickled warnings of one task, which must fit into a message beside its error."""


class TaskWarnings:
    """The warnings of the running task. `warned` is called when there is one to `take`."""

    def __init__(self, is_running: Callable[[], bool], warned: Callable[[], None]) -> None:
        self._is_running = is_running
        self._warned = warned
        self._kept: list[tuple[warnings.WarningMessage, bytes]] = []
        self._bytes = 0

    def add(self, warning: warnings.WarningMessage) -> None:
        """Keep a warning that has passed the filters."""
        if self._is_running() and not current.is_forked() and self._bytes <= BYTES_MAX:
            data = _dump(warning)
            self._bytes += len(data)
            self._warned()
            if self._bytes <= BYTES_MAX:
                self._kept.append((warning, data))
                return
            print(
                "grid: a task has issued too many warnings to send them all to the script, "
                "so its further warnings are printed here. No action is needed, unless the script "
                "must capture them all",
                file=sys.stderr,
            )
        print_warning(warning)

    def take(self) -> list[bytes]:
        """Remove the warnings, and return their pickles for the task's result."""
        kept = self._kept
        self._kept = []
        self._bytes = 0
        if kept:
            # Entering the block makes Python forget which warnings it has shown. Only the caller
            # knows whether the next task's warning is a repetition.
            with warnings.catch_warnings():
                pass
        return [data for _, data in kept]

    def print_all(self) -> None:
        """Remove and print the warnings. An actor's answers have no place for them."""
        kept = self._kept
        self._kept = []
        self._bytes = 0
        for warning, _ in kept:
            print_warning(warning)


def _dump(warning: warnings.WarningMessage) -> bytes:
    """Pickle (exception, text, file, line, whether Python shows this warning only once)."""
    message = warning.message
    text = str(warning.message)
    if not isinstance(message, Warning):
        message = warning.category(message)
    # Python has entered the warning into a module's registry, unless its filter says "always".
    key = text, warning.category, warning.lineno
    is_once = any(
        key in frame.f_globals.get("__warningregistry__", ())
        for frame, _ in traceback.walk_stack(sys._getframe())
    )
    where = paths.portable_file(warning.filename), warning.lineno
    return cloud_dumps((serialize.dump_exception(message), masked(text), *where, is_once))
