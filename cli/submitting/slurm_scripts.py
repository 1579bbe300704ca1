"""The part of `grid submit` that recognises scripts for Slurm, and tells the user what is ignored.

`grid.packing.commands.slurm` applies their `#SBATCH` lines.
"""

from __future__ import annotations

import re
from contextlib import suppress
from typing import TYPE_CHECKING

from cli.errors import UsageError
from cli.submitting import dependencies
from cli.submitting.command_jobs import CommandOrScript
from cli.submitting.submit_options import SubmitFlags
from grid.ipc.answers.machines import Machine, Members
from grid.ipc.answers.status import Status
from grid.ipc.control_client import Client, NoPeer
from grid.ipc.phrases import series, warning_note
from grid.packing.commands import programs
from grid.packing.commands.command import Command
from grid.packing.commands.slurm.inputs import text_of
from grid.packing.terms import Notes, OptionValues
from grid.peer.home import Home

if TYPE_CHECKING:
    from grid.packing.commands.slurm.directives import Directives

INDEX_VARIABLE = "SLURM_ARRAY_TASK_ID"
GRID_BY_NAME = re.compile(r"""grid://|(?:backend|scheduler|filesystem)\W+["']grid["']""")
"""Matches the ways to use the grid through joblib, Dask or fsspec, which need no `import grid`."""


def adapt(
    found: CommandOrScript,
    flags: SubmitFlags,
    options: OptionValues,
    notes: Notes,
    after: list[dependencies.Wanted],
) -> CommandOrScript:
    """Make a script that was written for Slurm run as it would there. Return other jobs unchanged.

    `found` is the result of `command_of`. A script counts as Slurm's if it has `#SBATCH` lines or a
    suffix such as `.sbatch`. Any other command that is given `--array` and mentions
    `INDEX_VARIABLE` gets the `SLURM_*` variables too, but not sbatch's log files.

    Three arguments are changed in place. The script's needs are added to `options`, messages for
    the user to `notes`, and the jobs of its `--dependency` to `after`. Raises PackError.
    """
    # 1. Search the text for any sign of Slurm. A Python job may have `#SBATCH` lines too, so it is
    # examined as a command.
    command = found if isinstance(found, Command) else Command(programs.program_of(found), None)
    program = command.program
    text = text_of(program.file)
    has_suffix = program.file.endswith(programs.SLURM_SUFFIXES)
    # The files that the first three words name are searched as well, because a script may follow
    # its interpreter and one option, as in `Rscript --vanilla fit.R`.
    has_index = INDEX_VARIABLE in " ".join([*program.words, *map(text_of, program.words[:3])])
    if not (has_index or has_suffix or "#SBATCH" in text):
        return found
    # Imported here because it takes a fifth of the time that a submission does.
    from grid.packing.commands.slurm.directives import Directives

    # 2. Parse the `#SBATCH` lines. `directives.ignored` collects all that will have no effect.
    directives = Directives(program.file, text, notes)
    is_slurm_script = directives.exist or has_suffix
    # An array that is combined with other lists has no index that would name a single command.
    array = flags.array[-1] if flags.array and len(command.sources) == 1 else None
    # Like sbatch, we read no `#SBATCH` line after the first command. `late` has their numbers.
    if directives.late:
        directives.ignored.append(f"line {series(directives.late, 5)} (after the first command)")
    # 3. Convert the job.
    if is_slurm_script or (has_index and array):
        from grid.packing.commands.pack import imports_grid
        from grid.packing.commands.slurm.job import as_batch

        # A command can't reach the grid, so such a script must remain a Python job.
        uses_grid = imports_grid(program) or (isinstance(found, list) and _names_grid(program))
        if uses_grid and not flags.resumable:
            _ignore_lines(directives, notes)
            return found
        machines = [] if flags.dry_run else _machines(flags.local, options.get("tags", ()))
        # In sbatch, --output is a pattern for log files, such as out-%a.txt.
        if "%" in str(flags.output):
            notes.append(
                warning_note(
                    f"--output {flags.output} names a folder for all of the job's files: "
                    "to name the file of each run, write #SBATCH --output in the script"
                )
            )
        # The command line's --dependency overrides the script's.
        if flags.dependency is None:
            _add_dependencies(directives, after)
        found = as_batch(
            command,
            directives,
            array,
            options,
            machines,
            has_files=is_slurm_script,
            waits=bool(after),
        )
    # 4. Tell the user what won't work as it does in Slurm.
    is_array = array or (command.items is None and "array" in directives.values)
    if has_index and not is_array and INDEX_VARIABLE not in options.get("env", ()):
        directives.warn(
            "", f"uses {INDEX_VARIABLE}, but the job is no array: add one, as in --array 1-9"
        )
    if directives.ignored:
        notes.append(
            f"ignored in the #SBATCH lines of {directives.script}: {', '.join(directives.ignored)}"
        )
    return found


def _add_dependencies(directives: Directives, after: list[dependencies.Wanted]) -> None:
    if dependency := directives.values.get("dependency"):
        after += dependencies.parse(dependency)
        try:
            dependencies.check_supported(after)
        except UsageError as error:
            directives.refuse("dependency", f"is refused: {error}", f"remove it, or {error.hint}")


def _ignore_lines(directives: Directives, notes: Notes) -> None:
    """Say that the lines of a script that uses the grid have no effect, or refuse its array."""
    if "array" in directives.values:
        directives.refuse(
            "array",
            "can't repeat a script that uses the grid itself",
            "remove that option, and have the script call grid.map",
        )
    notes.append(
        f"{directives.script} uses the grid itself, so its #SBATCH lines are ignored: "
        "give options such as --cpus and --memory to grid submit"
    )


def _names_grid(program: programs.Program) -> bool:
    """Return whether a Python script, its modules or its arguments give a library the grid."""
    from grid.packing.commands.python_files import used_by

    texts = map(text_of, [program.file, *used_by(program.file)])
    return any(map(GRID_BY_NAME.search, [*program.words, *texts]))


def _machines(local: int | None, tags: list[str]) -> list[Machine]:
    """Return the machines that could run the script, also those that are off or rest."""
    with suppress(NoPeer):
        if local is None:
            with Client.open(Home.open().path) as client:
                peers = [
                    each for each in client.ask(Status, "status").peers if each.state == "alive"
                ]
                peers += client.ask(Members, "capacities").machines
            # A machine's `tags` don't include the automatic ones, such as "machine:desk".
            required_tags = {tag for tag in tags if not tag.startswith(("peer:", "machine:"))}
            serving = [peer for peer in peers if peer.slots.total]
            return [peer for peer in serving if required_tags <= {*(peer.tags or ())}]
    # With --local, or without a running peer, only this machine is known.
    from grid.peer.offered import local_machine

    return [local_machine(local or 1)]
