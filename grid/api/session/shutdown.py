"""Finishes the script's calls and closes its session when the process exits.

The session is the object through which the process makes calls on the grid.

After a script's last line, Python waits for its other threads, runs its exit handlers, and flushes
its streams. The threads and handlers may still use the grid. Exit handlers run in reverse order of
registration. `import grid` registers the grid's handler, which therefore runs after any handler
that the script registers later. The grid's handler calls `finish`, both in a plain `python job.py`
and in a script that was started with `grid submit`.

If `finish` is interrupted or fails, calls or files may be lost, so the process exits with status
120.
"""

from __future__ import annotations

import contextlib
import sys
from types import ModuleType
from typing import Any

from grid.api.errors import GridError, tell
from grid.api.folders import outside_writes
from grid.api.pickling import module_origin
from grid.api.session import current, refusals, task_output


def finish() -> None:
    """Wait for unfinished calls, or cancel them if the script failed. Then close the session."""
    session = current.attached()
    if session is None or session.worker or current.is_forked():
        return
    try:
        # Python sets `last_value` after an uncaught exception. In the REPL, which has `ps1`, that
        # exception did not end the program.
        if getattr(sys, "last_value", None) is not None and not hasattr(sys, "ps1"):
            session.cancel_all("the script failed")
            task_output.show_all()
            refusals.report(sys.last_value)
        else:
            session.finish()
    except KeyboardInterrupt:
        session.cancel_all("interrupted")
        fail()
    except GridError as error:
        tell(str(error))
        fail()
    finally:
        outside_writes.current.deliver_tmpdir()
        current.leave(session)
        session.release()
        _keep_modules()
    if not conclude():
        fail()


def conclude() -> bool:
    """Return the files in the sandbox's /tmp and home. Return False if the job must fail."""
    outside_writes.current.deliver_tmpdir()
    try:
        outside_writes.current.deliver_leftovers()
    except GridError as error:
        tell(str(error))
        return False
    # The traceback of an uncaught error has already told of that one, and sets the status.
    uncaught = str(getattr(sys, "last_value", ""))
    untold = [text for text in outside_writes.current.failures if text not in uncaught]
    for text in untold:
        tell(text)
    return not untold or bool(uncaught)


def _keep_modules() -> None:
    """Make Python clear the script's globals at exit, which closes any open files in them.

    At exit, Python clears the globals only of modules that are still alive. If something else
    refers to a module's dictionary of globals, that dictionary can outlive the module and is never
    cleared. We therefore make each of the user's modules refer to itself from its own dictionary.
    The module then lives as long as the dictionary does.
    """
    for name, module in list(sys.modules.items()):
        # Checking a module's path raises OSError if the script has removed its working folder.
        with contextlib.suppress(OSError):
            if type(module) is ModuleType and (
                name == "__main__" or module_origin.is_own(vars(module).get("__file__"))
            ):
                vars(module)["__grid_module__"] = module


def fail() -> None:
    """Make this process exit with status 120, because work was lost.

    An exit handler can't set the exit status. But Python exits with 120 if its final flush of
    stderr fails, so we make that flush fail.
    """
    sys.stdout.flush()
    sys.stderr = _Unflushable(sys.stderr)


class _Unflushable:
    """Wraps a stream, and makes the interpreter's final flush fail."""

    def __init__(self, stream: Any) -> None:
        self._stream = stream

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stream, name)

    def flush(self) -> None:
        """Flush the stream. Raise OSError if the caller is the interpreter and not Python code."""
        self._stream.flush()
        try:
            sys._getframe(1)
        except ValueError:
            raise OSError("work on the grid was lost") from None
