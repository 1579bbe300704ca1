"""Builds a batch job's list of commands when the job starts, if the job has dependencies.

A batch job runs a command once for each *item*, such as a file or a line of a list. An option that
supplies items, such as `--each-line list.txt`, is a *source*. The resulting list of commands is the
*plan*, a file with one `plan.Call` on each line.

The plan is normally written at submission. But with `--after prepare --each-line list.txt`, the job
`prepare` may still have to write the list, or even to build the program.

- At submission, `recipe_of` records the program and the options that list the items in a `Recipe`.
  The plan that is written then serves to choose the files to send.
- When the job starts, `main` runs as its script. It reads the lists, matches the patterns of
  `--each`, and builds the final plan.

After a failover, the new leader must get the same plan. It normally does, because it starts from
the same files. With `--in-place` the files may have changed, so the first leader saves the plan in
the job's hidden folder on the shared disk.
"""

from __future__ import annotations

import json
import os
from collections.abc import Iterator
from pathlib import Path
from typing import Final, NamedTuple

import msgspec

from grid.api.commands import driver, plan, task
from grid.api.commands.stage import GRID_FAILED
from grid.api.errors import tell
from grid.api.folders import unsent_hooks, unsent_messages
from grid.api.session.current import current
from grid.ipc import patterns
from grid.ipc.errors import PackError
from grid.packing.commands import items, programs
from grid.packing.commands.command import Command
from grid.packing.commands.items import Items
from grid.packing.commands.placeholders import Template
from grid.packing.commands.programs import Program
from grid.packing.commands.sources import Source

SCRIPT: Final = """\
from grid.packing.commands.late import main

raise SystemExit(main())
"""
"""The job's script."""


class Recipe(NamedTuple):
    """The parts of a `Command` from which its plan follows."""

    program: Program
    sources: list[tuple[Source, Items | None]]
    """Each source has the items from the submission, or None if they come from a file."""
    has_columns: bool
    """True if `{1}` and `{name}` select columns of an item, and are not ordinary text."""


def recipe_of(command: Command) -> Recipe | None:
    """Return the recipe of a job with dependencies, or None if they can't affect its plan."""
    sources: list[tuple[Source, Items | None]] = []
    # `is_unbuilt` means that the program is missing, and an earlier job is to write it.
    is_needed = command.program.is_unbuilt
    for source, submitted in command.sources:
        # `source.file` is the path of a list that an earlier job could write, or else empty.
        if source.file or source.option == "--each":
            is_needed = True
            # The job has another home and working folder than the user.
            portable = source._replace(texts=[*map(items.from_working_folder, source.texts)])
            sources.append((portable, None if source.file else submitted))
        else:
            sources.append((source, submitted))
    # Items have columns (`Recipe.has_columns`) if they come from one of these two options, which
    # are read as tables, or if each item combines values from several sources.
    has_tables = any(each.option in ("--each-row", "--each-value") for each, _ in sources)
    return Recipe(command.program, sources, has_tables or len(sources) > 1) if is_needed else None


def main() -> int:
    """Run the job's commands, and return its exit status."""
    try:
        return driver.main(_plan)
    except PackError as error:
        tell(f"the job can't start: {error}" + (f"; {error.hint}" if error.hint else ""))
        return GRID_FAILED


def _plan(lines: list[str]) -> list[str]:
    """Return the lines of the plan that take the place of the submitted `lines`."""
    recipe = msgspec.convert(json.loads(Path(task.fetch(plan.RECIPE)).read_bytes()), Recipe)
    setup = current().setup
    plan_path = Path(patterns.marker_name(setup.job), patterns.RECORDS, "plan")
    if setup.in_place and plan_path.exists():
        return plan_path.read_text().splitlines(keepends=True)
    lines = [*map(plan.line_of, _calls(recipe, plan.read_call(lines[0])))]
    if setup.in_place:
        # Save the plan atomically, so that a later leader finds all of it or none.
        with (temporary_path := plan_path.with_suffix(".new")).open("w") as file:
            file.writelines(lines)
            file.flush()
            os.fchmod(file.fileno(), 0o644)
            os.fsync(file.fileno())
        temporary_path.replace(plan_path)
    return lines


def _current_items(source: Source, submitted: Items | None, program: Program) -> Items:
    """Return a source's items as the earlier jobs have left them. Raises PackError."""
    if source.option != "--each" or submitted is None:
        return submitted or source.read(program.words)
    unseen = [row for row in submitted.rows if _is_out_of_sight(*row)]
    matches = source.read(may_be_empty=bool(unseen))
    return matches._replace(rows=[*matches.rows, *unseen])


def _is_out_of_sight(path: str) -> bool:
    """Return whether a match is missing here for another reason than an earlier job's removal.

    Dotfiles are not sent without `--file`, and this machine may lack a folder that others share.
    """
    if os.path.isabs(path):
        return not os.path.isdir(os.path.dirname(path))
    return patterns.is_hidden(path, is_file=True) and not os.path.lexists(path)


def _calls(recipe: Recipe, sample: plan.Call) -> Iterator[plan.Call]:
    """Yield the job's commands. Raises PackError.

    `sample` is the first entry of the submitted plan, which has a Slurm script's settings.
    """
    program = recipe.program
    if program.is_unbuilt:
        program = programs.program_of(program.words)
    if not recipe.sources:
        yield sample._replace(argv=[*program.interpreter, *program.words])
        return
    all_items = items.product(
        [_current_items(source, submitted, program) for source, submitted in recipe.sources]
    )
    command = Command(
        program, all_items.rows, headings=all_items.headings if recipe.has_columns else None
    )
    template = Template(program.words, command.headings)
    first_source, _ = recipe.sources[0]
    # With `--commands`, each item is a whole shell line, and has no placeholders to fill.
    has_shell_lines = first_source.option == "--commands"
    unsent = set(unsent_hooks.lacked(value for row in all_items.rows for value in row))
    for number, row in enumerate(all_items.rows, 1):
        words = [*program.words, row[0]] if has_shell_lines else template.command(row, number)
        argv = [*program.interpreter, *words]
        # The word after the interpreter is the Slurm script's path. Copy it from the submitted
        # plan, where it was rewritten for `--chdir` or `--in-place`. `program.words` was not.
        if sample.slurm:
            argv[len(program.interpreter)] = sample.argv[len(program.interpreter)]
        # If an item names a file that was not sent, its command only fails with an explanation.
        for value in row:
            if os.path.abspath(value) in unsent:
                remedy = unsent_messages.how_to_send(value, current().setup)
                error = f"grid: {value} was not sent with the job: {remedy}"
                argv = [plan.JOB_PYTHON, "-c", f"raise SystemExit({error!r})"]
        # The command has no input files or folders of its own, hence the two empty values.
        yield plan.Call(command.label(row), argv, {}, [], sample.slurm)
