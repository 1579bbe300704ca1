"""Validates the JSON with which another peer answers a question about a job.

A command such as `grid show` may concern a job on another machine. This machine's peer then sends
that machine an `Ask` message, and passes the answer through `read` before using it. The answers are
built by `grid.scheduler.summary`, among others.

A faulty or hostile peer can give false information, but it must not be able to crash the command.
So every key that a command reads has its type declared here. Later releases may add keys, so
unknown keys are allowed, provided that their values can be re-encoded and printed.
"""

from __future__ import annotations

import json
import math
from typing import Annotated, Any, Final, NotRequired, TypedDict

import msgspec

from grid.protocol.codec import CodecError, Time

Count = Annotated[int, msgspec.Meta(ge=0, le=1 << 62)]
Position = Annotated[int, msgspec.Meta(ge=-1, le=1 << 62)]
Hex = Annotated[str, msgspec.Meta(pattern=r"^([0-9a-f]{2})*\Z", max_length=128)]
Hash = Annotated[str, msgspec.Meta(pattern=r"^[0-9a-f]{64}\Z")]
Leadership = Annotated[str, msgspec.Meta(pattern=r"^(([0-9a-f]{2})+:[0-9]+)?\Z", max_length=128)]
NAME_CHARS_MAX: Final = 255
"""The maximum length of the name of a job or its owner. It equals the usual limit for a file name.
A limit is needed because one long name would widen a whole printed table.
"""
Name = Annotated[str, msgspec.Meta(max_length=NAME_CHARS_MAX)]

VALUES_MAX: Final = 1_000_000
"""The maximum number of JSON values in one answer, which is enough for a job with 100,000 stages. A
limit is needed because parsing inflates JSON. For example, the three bytes `{},` become an empty
dict in a list, which takes up to eighty bytes of memory.
"""
DEPTH_MAX: Final = 8
"""The deepest nesting of lists and objects in an answer."""
ROW_BYTES_MAX: Final = 8 << 10
"""The largest size of one row of `grid jobs` as JSON. A typical row has 500 bytes."""


class Stage(TypedDict):
    """The progress of one stage of a job, such as the tasks of one `grid.map`."""

    index: Count
    name: str
    total: Count
    done: Count
    failed: Count
    open: NotRequired[bool]


class Failing(TypedDict):
    """A machine on which tasks failed that succeeded on other machines, with its first error."""

    peer: Hex
    tasks: Count
    error: Name


class Verified(TypedDict, total=False):
    """The statistics of a job that runs with `--verify`. See docs/use/verification.md."""

    mode: Annotated[str, msgspec.Meta(max_length=32)]
    checked: Count
    trusted: Count
    own: Count
    varying: Count
    outvoted: Count
    runs: Count
    quarantined: list[Hex]
    failing: list[Failing]


class Row(TypedDict):
    """One row of the table that `grid jobs` prints."""

    id: Hash
    name: Name
    state: Name
    leader: Hex
    submitted_s: Time
    owner_name: NotRequired[Name]
    epoch: NotRequired[Count]
    done: NotRequired[Count]
    total: NotRequired[Count]
    failed: NotRequired[Count]
    open: NotRequired[bool]
    peers: NotRequired[dict[Hex, Count]]
    files: NotRequired[Count]
    ended_s: NotRequired[Time | None]
    kept_until_s: NotRequired[Time]
    removed_s: NotRequired[Time]
    verify: NotRequired[Verified]
    priority: NotRequired[int]
    gpus: NotRequired[float]


class Tally(TypedDict):
    """The number of a job's tasks that one peer has finished."""

    done: Count


class Shown(TypedDict, total=False):
    """The details of a job that `grid show` prints."""

    id: Hex
    state: str
    leader: Hex
    epoch: Count
    stages: list[Stage]
    peers: dict[Hex, Tally]
    files: Count
    submitted_s: Time
    ended_s: Time | None
    kept_until_s: Time
    conflicts: list[dict[str, Name]]
    needs: list[Name]
    replicas: list[Hex]
    uncopied_bytes: Count
    verify: Verified
    priority: int
    gpus: float
    branch: Hex
    errors: dict[str, str]
    names: dict[Hex, Name]


class Error(TypedDict):
    """The reason why a job failed."""

    code: str
    message: str
    hint: str


class Ending(TypedDict):
    """The final state of a job, and the exit status of its script."""

    state: str
    exit_code: int | None
    signal: Annotated[int, msgspec.Meta(ge=0, le=127)] | None
    error: Error | None


class Poll(TypedDict):
    """A job's progress and new output since the previous poll.

    The output itself is in the answer's body: first stdout, then stderr, then the lines that tasks
    printed.
    """

    state: str
    version: Position
    final: bool
    stdout: tuple[Position, Count]
    stderr: tuple[Position, Count]
    prints: list[tuple[int, int, int, str, Count]]
    print_next: Position
    stages: NotRequired[list[Stage]]
    peers: NotRequired[Count]
    by: NotRequired[Leadership]
    history: NotRequired[Hex]
    held: NotRequired[str]
    outcome: NotRequired[Ending]


class File(TypedDict):
    """An output file of a job.

    Several output files may be packed into one stored file, whose hash is `blob` and whose size is
    `whole`. This output file begins at byte `start` of that stored file.
    """

    name: str
    size: Count
    blob: Hash
    start: Count
    whole: Count
    time_ns: NotRequired[int]
    mode: NotRequired[Count]


class State(TypedDict):
    """The state of a job after a request to cancel it."""

    state: str


class Reason(TypedDict, total=False):
    """One reason why some of a job's tasks are waiting."""

    code: str
    text: str


class Reasons(TypedDict):
    """All the reasons that `grid explain` prints for a job."""

    reasons: list[Reason]


_SHAPES: Final[dict[str, Any]] = {
    "jobs": list[Any],
    "show": Shown,
    "outcome": Shown,
    "poll": Poll,
    "files": list[File],
    "credentials": None,
    "reusable": None,
    "forget": dict[str, Any],
    "fetched": dict[str, Any],
    "cancel": State,
    "explain": Reasons,
    "task_log": dict[str, Any],
}


def read(method: str, data: bytes) -> Any:
    """Parse and return the answer to the question `method`.

    Raises CodecError if the answer has the wrong shape. Invalid rows in a list of jobs are dropped
    instead, so that one bad row does not hide the others.
    """
    if sum(map(data.count, b",[{")) > VALUES_MAX:
        raise CodecError(f"the answer to {method!r} is too large")
    try:
        found = json.loads(data)
        _check_plain(found)
        msgspec.convert(found, _SHAPES[method])
    except (ValueError, RecursionError, msgspec.MsgspecError) as error:
        raise CodecError(f"the answer to {method!r} is invalid: {error}") from None
    if method == "poll" and found["final"] and "outcome" not in found:
        raise CodecError("the answer reports that the job has ended, but has no outcome")
    return list(filter(is_row, found)) if method == "jobs" else found


def is_row(row: Any) -> bool:
    """Return whether `row` is a valid row of `grid jobs`."""
    try:
        msgspec.convert(row, Row)
    except (ValueError, msgspec.MsgspecError):
        return False
    return len(json.dumps(row)) <= ROW_BYTES_MAX


def _check_plain(value: Any, depth: int = 0) -> None:
    """Raise ValueError if msgpack or a JSON parser stricter than Python's would reject the
    value.
    """
    if isinstance(value, list | dict):
        if depth >= DEPTH_MAX:
            raise ValueError(f"the JSON is nested too deeply (more than {DEPTH_MAX} levels)")
        for each in value.values() if isinstance(value, dict) else value:
            _check_plain(each, depth + 1)
    elif (isinstance(value, int) and value.bit_length() > 63) or (
        isinstance(value, float) and not math.isfinite(value)
    ):
        raise ValueError("a number is out of range")
