"""Has the list of names that 0.14.0 must hear from a peer, and the type of a job's needs.

0.14.0 sends a message only to a peer that lists the message's feature in `Hello.features`, and
counts a peer as able to run a job only if it lists all the job's needs. This release reads no such
list. It compares releases instead (see `grid.protocol.job_needs`).
"""

from typing import Annotated, Final, TypeAlias

import msgspec

import grid

RELEASE_PREFIX: Final = "release-"
"""Among a job's needs, this precedes the release that the job requires."""

SUPPORTED: Final = (
    *"""
    actors after as-is cache command-options command-records commands compiled conda describe detach
    disk dormant forget format-1 futures gpu-memory gpus grace history hubs import-path in-place
    insist keeping late-inputs libraries links lone-failures models module-diffs module-objects
    needs notebooks orderly outputs packs paths prepare python-3.15 queue rest resumable reuse seals
    setup shells silent-shares slurm-signal sql-guards supply tables task-checkpoints trace usage
    warnings wheels writes-tables
    """.split(),  # noqa: SIM905
    RELEASE_PREFIX + grid.__version__,
)
"""All features of 0.14.0, which never change, and the need of this release's jobs."""

NEEDS_MAX: Final = 64
"""The maximum number of names among a job's needs."""
Names: TypeAlias = Annotated[
    tuple[Annotated[str, msgspec.Meta(max_length=64)], ...], msgspec.Meta(max_length=NEEDS_MAX)
]
"""A job's needs, as they are sent and stored."""
