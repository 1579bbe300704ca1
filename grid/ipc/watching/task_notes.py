"""Makes the note that names a failed task, such as `grid: in task 0:3, load('a.csv')`.

The note travels as the last line of the failure's traceback, and becomes a note of the exception
only in the process that receives the failure. There are three reasons for that route.

- `--verify` compares a failure's message and pickled exception, but not its traceback. Machines
  therefore still agree if they describe the arguments differently, or not at all.
- The job's log stores the traceback, so a replay gets the note of the first run.
- A task whose worker has died has no exception to which a note could be added.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Final

from msgspec.structs import replace

from grid.ipc import wire

PREFIX: Final = "grid: in task "


def note_of(stage: int, index: int, function: str, arguments: str = "") -> str:
    """Return the note for a task. It is always one line."""
    return " ".join(f"{PREFIX}{stage}:{index}, {function}{arguments}".splitlines())


def noted(failure: wire.Failed, stage: int, function: str, arguments: str = "") -> wire.Failed:
    """Return the failure with its task's note, unless it has that note already."""
    if split(failure.traceback)[1].startswith(note_of(stage, failure.index, "")):
        return failure
    text = (failure.traceback or failure.message).removesuffix("\n")
    note = note_of(stage, failure.index, function, arguments)
    return replace(failure, traceback=f"{text}\n{note}\n")


def split(traceback: str) -> tuple[str, str]:
    """Return a traceback without its note, and the note or ""."""
    text, _, last = traceback.removesuffix("\n").rpartition("\n")
    return (text, last) if last.startswith(PREFIX) else (traceback, "")


def add(error: BaseException, note: str) -> None:
    """Add a task's note to an exception.

    An exception passes through one task for each level of nested calls. It keeps only the notes of
    the task that raised it and of the last task, which is the one that the caller knows.
    """
    # `add_note` fails on a frozen exception, and a user's `__notes__` may be of any type.
    with suppress(Exception):
        notes = [*vars(error).get("__notes__", ())]
        for middle in [each for each in notes if each.startswith(PREFIX)][1:]:
            notes.remove(middle)
        vars(error)["__notes__"] = notes if note in notes else [*notes, note]
