"""The end of a process that uses the grid: after its last line, its threads and its exit handlers.

Python ends a script in this order: its last line, its other threads, its exit handlers, its
streams. All of these may use the grid, so its session lasts until the last handler has run; then
what nobody has read is waited for. Under `grid submit` the driver's process ends the same way.
"""

from __future__ import annotations

import contextlib
import sys
from types import ModuleType
from typing import Any

from grid.api.errors import GridError
from grid.api.folders import outside_writes
from grid.api.pickling import module_origin
from grid.api.session import current, task_output


def finish() -> None:
    """Wait for what is under way, or give it up if the script failed; then leave the grid."""
    session = current.attached()
    if session is None or session.worker or current.is_forked():
        return
    try:
        if getattr(sys, "last_value", None) is not None and not hasattr(sys, "ps1"):
            session.cancel_all("the script failed")
            task_output.show_all()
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
        session.release()
        _keep_modules()
    try:
        outside_writes.current.deliver_leftovers()
    except GridError as error:
        print(f"grid: {error}", file=sys.stderr)
        _fail()


def _keep_modules() -> None:
    """Have Python clear the script's globals, and so close its files, even if something still holds
    them.

    It does that at its end only if their module is still alive, too.
    """
    for name, module in list(sys.modules.items()):
        with contextlib.suppress(OSError):  # the script has removed its working folder
            if type(module) is ModuleType and (
                name == "__main__" or module_origin.is_own(vars(module).get("__file__"))
            ):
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
