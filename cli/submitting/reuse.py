"""Checks the options `--reuse` and `--keep-results-of`.

`--reuse JOB` takes the results of unchanged calls from an earlier job, instead of computing them
again. `--keep-results-of NAME` also takes those of a function or program that may have changed. A
batch job reuses nothing without it, because the grid can't tell what a program depends on.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from cli.display.text import short
from cli.errors import UsageError
from grid.ipc import phrases
from grid.ipc.answers.jobs import Description
from grid.ipc.phrases import warning_note
from grid.packing.terms import Notes
from grid.protocol.traits import Trait

if TYPE_CHECKING:
    from grid.packing.commands.command import Command


def check_options(reuse: str | None, kept: Sequence[str] | None, local: int | None) -> None:
    """Raise UsageError if these values of the options don't go together."""
    if kept and reuse is None:
        raise UsageError(
            "--keep-results-of needs --reuse, which names the job that has the results",
            "for your latest job, write: "
            + phrases.command("--reuse", "last", "--keep-results-of", kept[0]),
        )
    if reuse == "" or "" in (kept or ()):
        raise UsageError("--reuse and --keep-results-of need a name", "list jobs with: grid jobs")
    if reuse is not None and local is not None:
        raise UsageError(
            "a local grid has no earlier jobs, so --local can't be combined with --reuse",
            "leave out --local",
        )


def warn_of_fresh_start(earlier: Description, notes: Notes) -> None:
    """Add a warning to `notes` if a resumable job reuses one that has left it no snapshots."""
    if earlier.state == "finished" and Trait.RESUMABLE in earlier.needs:
        job = short(earlier.id)
        notes.append(
            warning_note(
                f"job {job} has finished, so a program that has to run starts afresh from the "
                f"submitted files. To continue from that job's files, use --after {job} instead"
            )
        )


def check_programs(
    command: Command | None, reuse: str | None, kept: Sequence[str], notes: Notes
) -> None:
    """Raise UsageError if `--keep-results-of` names a program that `command` doesn't run.

    Add a warning to `notes` if `--reuse` would keep nothing for lack of that option.
    """
    from grid.api.commands.plan import runs
    from grid.ipc.reuse.book import EVERY_PROGRAM

    if command is None:
        return
    if reuse is not None and not kept and command.items:
        notes.append(
            warning_note(
                "all commands run again, because --reuse can't tell what a program depends "
                "on. To keep the finished ones, add: "
                f"--keep-results-of {phrases.command(command.program_name)}"
            )
        )
    for name in kept:
        if name != EVERY_PROGRAM and not runs(command.program.words, name):
            raise UsageError(
                f"the command doesn't run {name}",
                f"write: --keep-results-of {phrases.command(command.program_name)}",
            )
