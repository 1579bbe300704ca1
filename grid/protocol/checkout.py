"""Defines what a job knows of the Git repository from which it was submitted.

`grid.packing.checkout` makes the record, and `grid.worker.git` answers the job's questions from it.
Every member can read it, so it holds no history, no contents and no remotes.
"""

from __future__ import annotations

from typing import Annotated, Final

import msgspec

from grid.ipc import exposure_flags

NAMED_CHANGES_MAX: Final = 100
"""The number of changed files whose names are recorded. The record is part of the job's spec, which
must stay small.
"""
NESTED_MAX: Final = 1000
"""The number of other repositories within the user's that a record can hold."""


class Head(msgspec.Struct, array_like=True, frozen=True):
    """The commit that was checked out, and its names."""

    commit: str
    """The commit's hash, or "" if the repository has no commits."""
    branch: str
    """The full name of the branch, such as "refs/heads/main", or "" if HEAD is detached."""
    short: str
    """The hash as `git rev-parse --short` prints it."""
    description: str | None
    """The output of `git describe --long --always`, or None if it is unknown."""
    tags_description: str | None
    """The same with `--tags`, which lets Git use lightweight tags too."""


class Checkout(msgspec.Struct, array_like=True, frozen=True):
    """The state of the user's repository at the time of submission."""

    head: Head
    changes: tuple[str, ...] | None
    """The lines of `git status --short` in the repository's top folder, or None if they are
    unknown. All files whose names are withheld share one line for each status.
    """
    shows_untracked: bool
    """False if the user's settings hide untracked files from `git status`."""
    folder: str
    """The path in the job's tarball of one folder of the repository."""
    prefix: str
    """The path of that folder from the repository's top. Private names are replaced with "_"."""
    nested: Annotated[tuple[int, ...], msgspec.Meta(max_length=NESTED_MAX)]
    """The CRC-32 of the path from `folder` to each folder that belongs to another repository, such
    as a submodule. A checksum is enough for a lookup, and is no name.
    """

    @property
    def is_dirty(self) -> bool:
        """True if a tracked file is known to differ from the commit."""
        return any("?" not in line[:2] for line in self.changes or ())


def same_answers(old: Checkout | None, new: Checkout | None) -> int:
    """Return the flags of `exposure_flags` for the answers that Git gives alike in two jobs."""
    if old is None or new is None:
        return 0
    flags = exposure_flags.GIT_HEAD if old.head == new.head else 0
    if (old.changes, old.shows_untracked) == (new.changes, new.shows_untracked):
        flags |= exposure_flags.GIT_CHANGES
    return flags
