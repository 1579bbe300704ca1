"""Records in a job's log each time that its script, or one of its commands, starts over.

Hours of work may be lost that way, so the user must learn of it without watching. The record is a
note (a key and a value in the log).
"""

from __future__ import annotations

from collections.abc import Mapping
from datetime import UTC, datetime
from typing import Final

from grid.ipc.phrases import format_duration, plural
from grid.protocol import codec

NOTE: Final = "restarts"
"""The key of the note that holds the job's `Restarts`."""
LISTED_MAX: Final = 8
"""The note describes this many of the latest restarts. Earlier ones are only counted."""

RESUMABLE_HINT: Final = (
    "resumable",
    "the program had written files. If it can continue from them, submit it with --resumable, and "
    "an interruption will cost only the work since its last save",
)
"""The key and the text of the advice for a program that has lost `wire.LONG_RUN_S` of work."""


class Restart(codec.Struct, frozen=True):
    """The end of an attempt that had begun, and that is made again."""

    what: str
    """The program in words, such as "the script" or "command 3"."""
    at_s: codec.Time
    """The Unix time at which the attempt was stopped, or was found to be gone."""
    machine: str
    """The name of the machine on which it ran."""
    why: str
    """The cause, as words that follow the machine's name, usually an `attempts.Cause`."""
    lost_s: float
    """The time for which it had run, or 0 if its finished work is kept."""


class Restarts(codec.Struct, frozen=True):
    """The restarts of a job, with the time that they have cost in all."""

    count: int = 0
    lost_s: float = 0.0
    latest: tuple[Restart, ...] = ()


def read_note(notes: Mapping[str, bytes]) -> Restarts:
    """Return the restarts that the notes of a job's log record."""
    return codec.decode_note(notes, NOTE, Restarts) or Restarts()


def sentence(restart: Restart) -> str:
    """Return the line by which a restart appears in the job's stderr."""
    cost = f". It had run there for {format_duration(restart.lost_s)}" if restart.lost_s else ""
    return f"{restart.what} starts again, because {_cause(restart)}{cost}"


def summary(restarts: Restarts) -> str:
    """Return the line that sums up a job's restarts, or "" if there were none."""
    if not restarts.latest:
        return ""
    cost = f", which cost {format_duration(restarts.lost_s)} of work" if restarts.lost_s else ""
    last = restarts.latest[-1]
    which = ". In the latest," if restarts.count > 1 else ":"
    return (
        f"the job has had {plural(restarts.count, 'restart')}{cost}{which} "
        f"{last.what} was interrupted because {_cause(last)}"
    )


def _cause(restart: Restart) -> str:
    when = datetime.fromtimestamp(restart.at_s, UTC).strftime("%Y-%m-%d %H:%M UTC")
    return f"{restart.machine} {restart.why} at {when}"
