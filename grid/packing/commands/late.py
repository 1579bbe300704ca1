"""Builds a batch job's list of commands when the job starts, if the job has dependencies.

A batch job runs a command once for each *item*, such as a file or a line of a list. An option that
supplies items, such as `--each-line list.txt`, is a *source*. The resulting list of commands is the
*plan*, a file with one `plan.Call` on each line.

The plan is normally written at submission. But with `--after prepare --each-line list.txt`, the job
`prepare` may still have to write the list, or even to build the program.

- At submission, `recipe_of` records the program and the options that list the items in a `Recipe`.
  The plan that is written then serves to choose the files to send.
- When the job starts, `main` runs as its script. It reads the lists, and builds the final plan.
  Patterns of `--each` keep their matches from the submission, and only cause a warning if those
  have changed.

After a failover, the new leader must get the same plan. It normally does, because it starts from
the same files. With `--in-place` the files may have changed, so the first leader saves the plan in
the job's hidden folder on the shared disk.
"""

from __future__ import annotations

import json
import os
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

import msgspec

from grid.api.commands import driver, plan, task
from grid.api.errors import tell
from grid.api.folders import unsent_hooks, unsent_messages
from grid.api.session.current import current
from grid.ipc import patterns
from grid.ipc.errors import PackError
from grid.ipc.phrases import first_few
from grid.packing.commands import items, programs
from grid.packing.commands.command import Command
from grid.packing.commands.items import Items, Row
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
    """Each source has the items from the submission, or None if it is read at the start."""
    has_columns: bool
    """True if `{1}` and `{name}` select columns of an item, and are not ordinary text."""

    @property
    def is_needed(self) -> bool:
        """True if the commands may differ from those of the plan that was submitted."""
        # `is_unbuilt` means that the program is missing, and an earlier job is to write it.
        return self.program.is_unbuilt or any(
            submitted_items is None for _, submitted_items in self.sources
        )


def recipe_of(command: Command) -> Recipe | None:
    """Return the recipe of a job with dependencies, or None if they can't affect its plan."""
    # `source.file` is the path of a list that an earlier job could write, or else empty.
    sources = [
        (source, None if source.file else submitted_items)
        for source, submitted_items in command.sources
    ]
    # Items have columns (`Recipe.has_columns`) if they come from one of these two options, which
    # are read as tables, or if each item combines values from several sources.
    has_tables = any(each.option in ("--each-row", "--each-value") for each, _ in sources)
    recipe = Recipe(command.program, sources, has_tables or len(sources) > 1)
    has_pattern = any(each.option == "--each" for each, _ in sources)
    return recipe if recipe.is_needed or has_pattern else None


def main() -> int:
    """Run the job's commands, and return its exit status."""
    try:
        return driver.main(_plan)
    except PackError as error:
        tell(f"the job can't start: {error}" + (f"; {error.hint}" if error.hint else ""))
        return driver.GRID_FAILED


def _plan(lines: list[str]) -> list[str]:
    """Return the lines of the plan that take the place of the submitted `lines`."""
    recipe = msgspec.convert(json.loads(Path(task.fetch(plan.RECIPE)).read_bytes()), Recipe)
    for source, submitted_items in recipe.sources:
        if source.option == "--each" and submitted_items is not None:
            _compare_matches(source, submitted_items)
    if not recipe.is_needed:
        return lines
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


def _compare_matches(source: Source, submitted: Items) -> None:
    """Warn if the patterns of `--each` match other files than they did at submission."""
    matches: set[Row] = set()
    for text in source.texts:
        with suppress(PackError):
            matches.update((path,) for path in items.matching(text))
    added = matches.difference(submitted.rows)
    gone = set(submitted.rows) - matches
    for rows, what in ((added, "it leaves out"), (gone, "it still includes the removed")):
        if names := sorted(path for (path,) in rows if not os.path.isabs(path)):
            tell(
                f"warning: --each lists the files from before the earlier jobs ran, so {what} "
                f"{first_few(names, 5)}: let an earlier job write a list for --each-line"
            )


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
        [submitted_items or source.read() for source, submitted_items in recipe.sources]
    )
    command = Command(
        program, all_items.rows, headings=all_items.headings if recipe.has_columns else None
    )
    template = Template(program.words, command.headings)
    first_source, _ = recipe.sources[0]
    # With `--commands`, each item is a whole shell line, and has no placeholders to fill.
    has_shell_lines = first_source.option == "--commands"
    unsent = set(unsent_hooks.lacked())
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
