"""What another peer's answers about jobs must look like before anything is made of them.

They are JSON objects for programs (`grid.scheduler.summary` makes them), keys are only ever added:
what is named here is what this version reads. What a peer says may be wrong; what it can't do is
surprise who asked. So each key that a command reads has its type here, and all others hold only
what can be passed on and printed.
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
"""Of a job or its owner, as of a file. Tables are as wide as their longest name."""
Name = Annotated[str, msgspec.Meta(max_length=NAME_CHARS_MAX)]

VALUES_MAX: Final = 1_000_000
"""In one answer: those of 100,000 stages. Three bytes of JSON may take eighty of memory."""
DEPTH_MAX: Final = 8
ROW_BYTES_MAX: Final = 8 << 10
"""A usual row has 500."""


class Stage(TypedDict):
    """One stage of a job."""

    index: Count
    name: str
    total: Count
    done: Count
    failed: Count
    open: NotRequired[bool]


class Verified(TypedDict, total=False):
    """What `--verify` has found: see docs/use/verification.md."""

    mode: Annotated[str, msgspec.Meta(max_length=32)]
    checked: Count
    trusted: Count
    own: Count
    varying: Count
    outvoted: Count
    runs: Count
    quarantined: list[Hex]


class Row(TypedDict):
    """A line of `grid jobs`."""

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


class Tally(TypedDict):
    """What one peer did of a job."""

    done: Count


class Shown(TypedDict, total=False):
    """A job, as `grid show` has it."""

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
    branch: Hex
    errors: dict[str, str]


class Error(TypedDict):
    """Why a job failed."""

    code: str
    message: str
    hint: str


class Ending(TypedDict):
    """An outcome."""

    state: str
    exit_code: int | None
    signal: Annotated[int, msgspec.Meta(ge=0, le=127)] | None
    error: Error | None


class Poll(TypedDict):
    """What is new of a job; the answer's body has the bytes, in this order."""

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
    """One that a job left."""

    name: str
    size: Count
    blob: Hash
    start: Count
    whole: Count
    time_ns: NotRequired[int]
    mode: NotRequired[Count]


class State(TypedDict):
    """How a job stands after it was cancelled."""

    state: str


class Reason(TypedDict, total=False):
    """Why some tasks wait."""

    code: str
    text: str


class Reasons(TypedDict):
    """Why tasks wait."""

    reasons: list[Reason]


_SHAPES: Final[dict[str, Any]] = {
    "jobs": list[Any],
    "show": Shown,
    "outcome": Shown,
    "poll": Poll,
    "files": list[File],
    "credentials": None,
    "forget": dict[str, Any],
    "fetched": dict[str, Any],
    "cancel": State,
    "explain": Reasons,
    "task_log": dict[str, Any],
}


def read(method: str, data: bytes) -> Any:
    """Return the JSON that answers `method`. Raises CodecError unless it has the right shape."""
    if sum(map(data.count, b",[{")) > VALUES_MAX:
        raise CodecError(f"the answer to {method!r} is too large")
    try:
        found = json.loads(data)
        _check_plain(found)
        msgspec.convert(found, _SHAPES[method])
    except (ValueError, RecursionError, msgspec.MsgspecError) as error:
        raise CodecError(f"no answer to {method!r}: {error}") from None
    if method == "poll" and found["final"] and "outcome" not in found:
        raise CodecError("an end without an outcome")
    return list(filter(is_row, found)) if method == "jobs" else found


def is_row(row: Any) -> bool:
    """Return whether this can be a line of `grid jobs`. One that can't costs no other its place."""
    try:
        msgspec.convert(row, Row)
    except (ValueError, msgspec.MsgspecError):
        return False
    return len(json.dumps(row)) <= ROW_BYTES_MAX


def _check_plain(value: Any, depth: int = 0) -> None:
    """Raise ValueError for what Python reads as JSON, but msgpack or other readers of JSON can't
    take.
    """
    if isinstance(value, list | dict):
        if depth >= DEPTH_MAX:
            raise ValueError("it is nested too deeply")
        for each in value.values() if isinstance(value, dict) else value:
            _check_plain(each, depth + 1)
    elif (isinstance(value, int) and value.bit_length() > 63) or (
        isinstance(value, float) and not math.isfinite(value)
    ):
        raise ValueError("a number is out of range")
