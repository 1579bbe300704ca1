"""Defines `Book`, the index of an earlier job's calls and results for `grid submit --reuse`.

With `--reuse`, a call that is unchanged since an earlier job takes that job's result instead of
running. For example, if a script maps a pure function over 120 values of which the earlier job had
100, only 20 tasks need to run. The peer never unpickles anything, so the work is divided:

1. The submitting peer writes the book, which travels with the job as one of its files.
2. The script's process compares its calls with the book (`grid.api.reuse`). It sends the job's
   leader a `Verdict` before each *page*, which is a message with the arguments of new tasks.
3. The leader looks up the results of the unchanged calls in the book (`grid.scheduler.reuse`).

A *segment* holds the pickled arguments or results of consecutive tasks. Ended jobs store `Earlier`
on disk, so fields may only be added at the end, with a default.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final, TypeAlias

import msgspec

# These are the reasons why a call runs again. Each follows a number in the job's summary line.
NEW: Final = "new calls"
FUNCTION: Final = "changed function"
ARGUMENTS: Final = "changed arguments"
FILES: Final = "changed files"
ARGV: Final = "changed command line"
PACKAGES: Final = "changed packages or Python"
ENVIRONMENT: Final = "changed environment variables"
SEED: Final = "changed seed"
MOVED: Final = "changed position and so their seed"
IMPURE: Final = "marked impure"
ACTOR: Final = "could have called an actor"
UNFINISHED: Final = "failed or never ran"
NOT_KEPT: Final = "result not kept"

EVERY_PROGRAM: Final = "*"
"""In `Book.kept`, this keeps the finished commands whatever program they run."""


class _Row(msgspec.Struct, array_like=True, frozen=True):
    pass


class Part(_Row, frozen=True):
    """A range of `size` bytes at `offset` in a blob."""

    blob: bytes
    blob_size: int
    offset: int
    size: int
    is_file: bool = False
    """True if the blob is a task's large file, which stays on the machines that have it."""


Data: TypeAlias = bytes | Part | None
"""A segment's bytes, their location, or None if they were not kept."""


class Arguments(_Row, frozen=True):
    """The segment with the arguments of `count` tasks, starting with task `first`."""

    first: int
    count: int
    digest: bytes
    data: Data


class Results(_Row, frozen=True):
    """The results of tasks [lo, hi), in a segment whose first value belongs to task `first`."""

    lo: int
    hi: int
    first: int
    data: Data
    peer: bytes
    elapsed_us: int
    outside: int
    """The flags of `exposure_flags` for these tasks, and for the tasks that they started."""


class Stage(_Row, frozen=True):
    """A stage that the earlier script opened. Its tuples are sorted by task."""

    index: int
    name: str
    ordered: bool
    submitted: bool
    """True if the tasks were submitted one by one, and False if they come from a `map`."""
    key: bytes
    """The digests of `grid.api.reuse.keys.Key`, or b"" if none were recorded."""
    resources: bytes
    """The encoded options that tasks can notice, such as their GPUs."""
    pure: bool
    """True if this stage is pure, and so are all stages that its tasks opened."""
    arguments: tuple[Arguments, ...]
    results: tuple[Results, ...]
    blobs: tuple[tuple[int, Part], ...]
    """Pairs of a task and a blob that it has stored, itself or through its own calls."""
    nested: tuple[tuple[int, str], ...] = ()
    """Pairs of a task and the name of a stage that it has opened, itself or through its calls."""


class Earlier(_Row, frozen=True):
    """The part of an ended job's log that a later job can use."""

    namespace: str
    """The string from which the identifiers of the script's classes were derived. A later script
    must use it too, or the instances in the results would not belong to its classes.
    """
    stages: tuple[Stage, ...]
    has_actors: bool
    reused: bytes = b""
    """The id of the job that this one has reused, if any."""
    variables: tuple[str, ...] = ()
    """The names of the job's `--env` variables, for `grid retry`."""
    programs: dict[str, bytes] = {}
    """The notes that name the snapshots of an unsuccessful job with `--resumable`."""


class Book(_Row, frozen=True):
    """An earlier job, and how the new job differs from it."""

    job: str
    earlier: Earlier
    holders: tuple[bytes, ...] = ()
    """The peers that kept the earlier job."""
    kept: tuple[str, ...] = ()
    """The values of `--keep-results-of`."""
    changed: str = ""
    """The reason why all calls count as changed, such as `PACKAGES`, or ""."""
    inputs: str = ""
    """The reason why calls that may read more than their function and their arguments count as
    changed, such as `FILES`, or "".
    """
    sources: dict[str, bytes | None] = {}
    """The earlier text of each Python file that was edited, added or removed, by its path from the
    working folder. An added file has None.
    """
    has_more_files: bool = False
    """True if files were added, as when the earlier job's output files are sent with this one."""
    edited: tuple[str, ...] = ()
    """The files that have changed in the folder of a job with `--in-place`. A command that names
    one runs again.
    """
    unchanged: int = 0
    """The flags of `exposure_flags` for what is known to be the same in both jobs."""


class Segment(_Row, frozen=True):
    """The outcome of comparing one segment of the new job's calls with the book."""

    doubt: str
    """The reason why these calls must run, or "" if equal arguments are enough."""
    is_confined: bool = False
    """True if the calls can reach nothing but their function and their arguments."""
    is_seeded: bool = True
    """True if the calls may use their seeds, which depend on their positions in the job."""
    equal: tuple[tuple[int, int, int], ...] = ()
    """Each item (lo, hi, source) says that tasks [lo, hi) have the arguments of the earlier tasks
    from `source` on. The leader adds the calls whose arguments are known only by their hash.
    """


class Verdict(_Row, frozen=True):
    """The outcome of comparing a page of calls with the book. It is sent in `wire.Reusable`."""

    source: int
    """The index of the earlier stage that corresponds to the page's stage, or -1."""
    is_vouched: bool
    """True if `--keep-results-of` names the stage."""
    segments: tuple[Segment, ...]
    unfit: tuple[int, ...] = ()
    """The earlier tasks whose results describe a failure, as that of a shell command can."""


def is_named(name: str, kept: Iterable[str]) -> bool:
    """Return True if `--keep-results-of` names this function, with or without its class."""
    return any(f".{name}".endswith(f".{each}") for each in kept)
