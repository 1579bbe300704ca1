"""The end of a process that uses the grid: after its last line, its threads and its exit handlers.

Python ends a script in this order: its last line, its other threads, its exit handlers, its
streams. All of these may use the grid, so its session lasts until the last handler has run; then
what nobody has read is waited for. Under `grid submit` the driver's process ends the same way.
"""

from __future__ import annotations

import contextlib
import sys
import threading
from types import ModuleType
from typing import Any

from grid.api import current, prints, sources
from grid.api.errors import GridError
from grid.api.folders import outside

JOIN_S_MAX = 2.0
"""A thread of a closed session ends in milliseconds, unless it is in a callback of the script's."""
THREADS = "grid-reader", "grid-flusher", "grid-shared", "grid-comparer"
"""Those that end with their session. Others may wait for the script's iterators for ever."""


def finish() -> None:
    """Wait for what is under way, or give it up if the script failed; then leave the grid."""
    session = current.attached()
    if session is None or session.worker or current.is_forked():
        return
    try:
        if getattr(sys, "last_value", None) is not None and not hasattr(sys, "ps1"):
            session.cancel_all("the script failed")
            prints.show_all()
        else:
            session.finish()
    except KeyboardInterrupt:
        session.cancel_all("interrupted")
        _fail()
    except GridError as error:
        print(f"grid: {error}", file=sys.stderr)
        _fail()
    finally:
        current.leave(session)
        _release_globals()
    try:
        outside.current.bring_home()
    except GridError as error:
        print(f"grid: {error}", file=sys.stderr)
        _fail()


def _release_globals() -> None:
    """Let Python close the files, and run the finalizers, that the script has left in its globals.

    It never frees what daemon threads hold, nor what the grid's hooks lead to. In case something
    still holds the globals, they hold their module: Python clears each one that outlives the others.
    """
    from grid.api.channel import reading
    from grid.api.pickling.definitions import DEFINITIONS
    from grid.api.settings.modules import MODULES
    from grid.api.settings.process import PROCESS

    for thread in threading.enumerate():
        if thread.name in THREADS:
            with contextlib.suppress(RuntimeError):  # it is only just being started
                thread.join(JOIN_S_MAX)
    for holder in (DEFINITIONS, MODULES, PROCESS, reading):
        holder.release()
    for name, module in list(sys.modules.items()):
        with contextlib.suppress(OSError):  # the script has removed its working folder
            if type(module) is ModuleType and (name == "__main__" or sources.is_own(vars(module).get("__file__"))):
                vars(module)["__grid_module__"] = module


def _fail() -> None:
    """Make this process's exit status other than 0, for work was lost."""
    sys.stdout.flush()
    sys.stderr = _Unflushable(sys.stderr)


class _Unflushable:
    """A stream whose flush fails at the interpreter's end, for an exit status of 120."""

    def __init__(self, stream: Any) -> None:
        self._stream = stream

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stream, name)

    def flush(self) -> None:
        """Flush the stream; raise OSError if the interpreter itself calls."""
        self._stream.flush()
        try:
            sys._getframe(1)
        except ValueError:
            raise OSError("work on the grid was lost") from None
