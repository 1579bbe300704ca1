"""Reports calls that failed because of the grid's restrictions, even if the script ignores them.

The grid may refuse a call, for example because its result can't be pickled. Such a refusal reaches
the script as the call's exception. Many scripts skip failed calls, or never ask for their results.
They would end with status 0 and no message, although the same calls work in plain Python.

The first refusal of each function is therefore kept, and is printed when the script, the task or
the notebook's cell ends. Printing it at once would show it twice if the exception goes uncaught.
"""

from __future__ import annotations

from typing import Final

from grid.api.folders import outside_writes
from grid.ipc import wire
from grid.ipc.attempts import Cause

FUNCTIONS_MAX: Final = 100
"""The number of functions whose refusals are kept."""

_kept: dict[str, str] = {}
"""The first refusal of each function, by the function's name, or "" once it has been shown."""


def note(name: str, text: str) -> None:
    """Keep the reason for which the grid has failed a call of the function `name`."""
    if len(_kept) < FUNCTIONS_MAX:
        _kept.setdefault(name, text)


def note_failure(name: str, failure: wire.Failure) -> None:
    """Keep a task's failure, unless it comes from the task's own code or exceeds its limits."""
    is_refused = failure.cause is Cause.REFUSED
    is_from_grid = failure.type_name == "GridError"
    # A worker knows that its modules differ. A process pool would have no such trouble.
    if is_refused and is_from_grid:
        outside_writes.current.fail_later(failure.message)
    elif failure.kind == "unpicklable" or is_from_grid or is_refused:
        note(name, failure.message)


def shown(error: object) -> None:
    """Drop the refusal that the user is about to see as `error`, if there is one."""
    for name, text in list(_kept.items()) if error is not None else ():
        if (first_line := str(error).partition("\n")[0]) and first_line in text:
            _kept[name] = ""


def report(uncaught: object = None) -> None:
    """Print the refusals that have not been shown, apart from the exception `uncaught`."""
    shown(uncaught)
    for name, text in list(_kept.items()):
        if text:
            _kept[name] = ""
            outside_writes.current.warn(
                f"a call of {name} failed, and the script went on: {text.rstrip().rstrip('.')}. "
                "If you need that call, fix the cause and run the script again"
            )
