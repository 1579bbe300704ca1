"""Validates the JSON with which another peer answers a question about a job.

A command such as `grid show` may concern a job on another machine. This machine's peer then sends
that machine an `Ask` message, and passes the answer through `read` before using it. The answers are
built by `grid.scheduler.summary`, among others. Most of their types are in `grid.ipc.answers`,
because they are passed on to commands. This module adds those that only peers read.

A faulty or hostile peer can give false information, but it must not be able to crash the command.
So every key is checked against its declared type. Later releases may add keys, so unknown keys are
ignored, provided that they are plain JSON of a bounded size.
"""

from __future__ import annotations

import json
import math
from collections.abc import Iterable
from itertools import chain
from typing import Annotated, Any, Final

import msgspec
from msgspec import UNSET, Struct, UnsetType

from grid.ipc.answers.following import Ending, File, FolderPage
from grid.ipc.answers.jobs import Cancelled, Description, Explanation, JobRow, Stage
from grid.ipc.answers.values import Count, Hash, Hex
from grid.protocol.codec import CodecError

Position = Annotated[int, msgspec.Meta(ge=-1, le=1 << 62)]
"""An offset in a stream, or a counter. A poll passes -1 to skip a stream."""
Leadership = Annotated[str, msgspec.Meta(pattern=r"^(([0-9a-f]{2})+:[0-9]+)?\Z", max_length=128)]
"""A leader and its epoch (Raft term), as "HEX_ID:EPOCH", or ""."""

VALUES_MAX: Final = 1_000_000
"""The maximum number of JSON values in one answer, which is enough for a job with 100,000 stages. A
limit is needed because parsing inflates JSON. For example, the three bytes `{},` become an empty
dict in a list, which takes up to eighty bytes of memory.
"""
DEPTH_MAX: Final = 8
"""The deepest nesting of lists and objects in an answer."""
ROW_BYTES_MAX: Final = 8 << 10
"""The largest size of one row of `grid jobs` as JSON. A typical row has 500 bytes."""


class Poll(Struct):
    """A job's progress and new output since the previous poll.

    The output itself is in the answer's body: first stdout, then stderr, then the lines that tasks
    printed.
    """

    version: Position
    """The version of the job's progress, which the next poll sends as `Question.seen`."""
    state: str
    stdout: tuple[Position, Count]
    """The offset and the length of the body's part of stdout."""
    stderr: tuple[Position, Count]
    prints: list[tuple[int, int, int, str, Count]]
    """The stage, index, file descriptor, machine and length of each print in the body."""
    print_next: Position
    """The number of the task print at which the next poll continues."""
    final: bool
    """True if the job has ended, and this answer reaches the end of its output."""
    exit_code: int | UnsetType | None = UNSET
    error: str | UnsetType = UNSET
    history: Hex | UnsetType = UNSET
    """The branch (history of the job's log, see `branches.py`) that the output belongs to."""
    held: str | UnsetType = UNSET
    """The reason why further output is held back."""
    stages: list[Stage] | UnsetType = UNSET
    peers: Count | UnsetType = UNSET
    leader: str = ""
    by: Leadership = ""
    """The leader and its epoch, if the leader itself answers."""
    outcome: Ending | UnsetType = UNSET
    notices: list[tuple[Count, Count]] | UnsetType = UNSET
    """The lengths of stdout and stderr after each of the grid's notices, for a peer that fills a
    gap in its own copy.
    """


class TaskLog(Struct):
    """A task's error. The answer's body is the text that the task printed."""

    error: str = ""
    note: str | UnsetType = UNSET
    """The reason why there is no text."""


class FinishedFiles(Struct):
    """A part of the leader's growing list of the large files that a job's tasks have finished."""

    by: Leadership
    """The leader and its epoch. Positions in the list are valid only for these."""
    files: list[tuple[Hash, Count, list[Hex]]]
    """The blob, the size and the holders of each file."""


class _PlacedFile(File, kw_only=True):
    """An output file from another peer, which must say where the file's content is."""

    blob: Hash
    start: Count
    whole: Count


_SHAPES: Final[dict[str, Any]] = {
    "jobs": list[Any],
    "show": Description,
    "outcome": Description,
    "poll": Poll,
    "files": list[_PlacedFile],
    "finished_files": FinishedFiles,
    "snapshot": FolderPage,
    "credentials": None,
    "reusable": None,
    "programs": None,
    "forget": dict[str, Any],
    "fetched": dict[str, Any],
    "cancel": Cancelled,
    "start": bool,
    "explain": Explanation,
    "task_log": TaskLog,
}
"""The type of the answer to each method of `Ask`. None means that the JSON must be null."""


def write(answer: object) -> bytes:
    """Return an answer as JSON. Unlike msgspec's encoder, this can write lone surrogates."""
    return json.dumps(msgspec.to_builtins(answer)).encode()


def read(method: str, data: bytes) -> Any:
    """Parse the answer to the question `method`, and return it as the type in `_SHAPES`.

    Raises CodecError if the answer has the wrong shape. Invalid rows in a list of jobs are dropped
    instead, so that one bad row does not hide the others.
    """
    # Each nested value follows a comma or an opening bracket, so this bounds their number.
    if sum(map(data.count, b",[{")) > VALUES_MAX:
        raise CodecError(f"the answer to {method!r} is too large")
    try:
        parsed = json.loads(data)
        _check_plain(parsed)
        answer = msgspec.convert(parsed, _SHAPES[method])
    except (ValueError, RecursionError, msgspec.MsgspecError) as error:
        raise CodecError(f"the answer to {method!r} is invalid: {error}") from None
    if method == "poll" and answer.final and not answer.outcome:
        raise CodecError("the answer reports that the job has ended, but has no outcome")
    return list(filter(None, map(valid_row, answer))) if method == "jobs" else answer


def valid_row(row: object) -> JobRow | None:
    """Return a row of `grid jobs`, given as a struct or as parsed JSON, or None if invalid."""
    try:
        plain = msgspec.to_builtins(row)
        return msgspec.convert(plain, JobRow) if len(json.dumps(plain)) <= ROW_BYTES_MAX else None
    except (ValueError, msgspec.MsgspecError):
        return None


def _check_plain(value: Any) -> None:
    """Raise ValueError if msgpack or a stricter JSON parser than Python's would reject `value`."""
    # A call for each value would take longer than parsing it, so this goes level by level.
    level = [value]
    for _ in range(DEPTH_MAX + 1):
        is_too_large = any(each.bit_length() > 63 for each in level if type(each) is int)
        if is_too_large or not all(math.isfinite(each) for each in level if type(each) is float):
            raise ValueError("a number is out of range")
        containers: list[Iterable[Any]] = [each for each in level if type(each) is list]
        containers += [each.values() for each in level if type(each) is dict]
        if not containers:
            return
        level = [*chain.from_iterable(containers)]
    raise ValueError(f"the JSON is nested too deeply (more than {DEPTH_MAX} levels)")
