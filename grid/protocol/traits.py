"""Names the facts about a job that change how machines treat it."""

from collections.abc import Collection
from enum import StrEnum
from typing import Annotated, Final, TypeAlias

import msgspec

NEEDS_MAX: Final = 64
"""The maximum number of names among a job's needs."""
NeedNames: TypeAlias = Annotated[
    tuple[Annotated[str, msgspec.Meta(max_length=64)], ...], msgspec.Meta(max_length=NEEDS_MAX)
]
"""A job's needs, as they are sent and stored: its traits and its release (see `job_needs.py`)."""


class Trait(StrEnum):
    """A fact about a job. The values are stored among its `needs`, and therefore can't change."""

    COMMANDS = "commands"
    """The job runs shell commands (see `grid.api.commands`). The `argv` in its spec lists the
    programs that a machine must have in order to take part.
    """
    TABLES = "tables"
    """The job is a query of `grid sql`."""
    MODELS = "models"
    """The job's models are presented as a Hugging Face cache. See `grid.worker.model_cache`."""
    GPUS = "gpus"
    """A call of the job asks for GPUs. Only its leader acts on this, so it is not logged."""
    ACTORS = "actors"
    """The job has actors."""
    FUTURES = "futures"
    """The job has calls with futures as arguments. See `grid.api.stages.dependents`."""
    OUTPUTS = "outputs"
    """The job's large files are blobs on the machines that wrote them, which keep them even if they
    are not replicas of the job. See `grid.scheduler.output.output_files`.
    """
    FILE_FINGERPRINTS = "seals"
    """A stage holds results that were computed beside different files. See
    `grid.scheduler.replay.changed_files`.
    """
    RECORDS = "command-records"
    """The job's commands record in its folder that they have finished. See
    `grid.api.commands.records`.
    """
    AS_IS = "as-is"
    """The job's standard process pools run on the grid. See `grid.api.as_is`."""
    RESUMABLE = "resumable"
    """The job's commands continue from snapshots of their files. See `grid.api.commands.resumable`.
    """
    CACHE = "cache"
    """The job keeps `~/.cache` for its owner's later jobs. See `grid.worker.owner_caches`."""
    SHELLS = "shells"
    """The job is a shell. See `grid.peer.shells`."""
    PYTHON = "python"
    """The job's commands may start its Python. See `grid.worker.child.programs`."""
    PLACEHOLDERS = "placeholders"
    """The job runs the user's code in another language than Python, beside files that were not
    sent. Only placeholders can show that it misses one, so it prefers machines that can watch them.
    """


def traits_in(needs: Collection[str]) -> list[Trait]:
    """Return the traits among a job's needs, in alphabetical order."""
    return sorted(trait for trait in Trait if trait in needs)
