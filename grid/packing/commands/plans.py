"""Writes the plan of a batch job, and the script that runs it (see `grid.api.commands.plan`)."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final

from grid.api.commands import plan
from grid.packing import borders, tarball
from grid.packing.commands.command import Command
from grid.packing.commands.placeholders import Template
from grid.packing.submission import Submission
from grid.packing.terms import InputPaths

SCRIPT: Final = ".grid/commands.py"
"""The job's script in the tarball. It is above the working folder, out of the commands' sight."""
SOURCE: Final = "from grid.api.commands.driver import main\n\nraise SystemExit(main())\n"
SCRIPT_FILE: Final = "commands.py"
"""The name of that script in the staging folder."""


def write_plan(
    command: Command, calls: list[plan.Call], submission: Submission, staging: Path
) -> InputPaths:
    """Write the plan and the job's script, and take the commands' stdin out of the options.

    With `--after`, the items may depend on files that earlier jobs have yet to write. The job then
    also gets a *recipe*, from which it rebuilds its plan when it starts (see `late.py`). Return the
    paths of the plan, the recipe and the stdin by their names in the manifest.
    """
    has_items = command.items is not None
    files = {plan.PLAN: str(staging / "plan")}
    options = submission.options
    (staging / SCRIPT_FILE).write_text(SOURCE)
    if "after" in options:
        # Imported here because it loads much of what runs in a job.
        from grid.packing.commands import late

        if recipe := late.recipe_of(command):
            files[plan.RECIPE] = str(staging / "recipe")
            (staging / "recipe").write_text(json.dumps(recipe))
            (staging / SCRIPT_FILE).write_text(late.SCRIPT)
    if stdin := options.pop("stdin", None):
        files[plan.STDIN] = str(stdin)
    retries = options.get("retries") or 0
    timeout_s = options.get("task-timeout") or 0.0
    settings = plan.Settings(has_items, bool(stdin), retries, timeout_s)
    pace = plan.Pace(command.limit, command.fails_fast) if has_items else plan.Pace()
    lines = [plan.first_line(settings, pace), *map(plan.line_of, calls)]
    # Pad the plan, so that a machine that has a similar one downloads only the parts that differ.
    borders.write_aligned(staging / "plan", names=lines, rows=lines)
    return files


def add_script(snapshot: tarball.FolderSnapshot, staging: Path) -> None:
    """Add the script that runs the plan to the tarball."""
    snapshot.substitutes[SCRIPT] = staging / SCRIPT_FILE


def calls_of(
    command: Command, add_files: Callable[[plan.Call, list[str]], plan.Call] = lambda call, _: call
) -> Iterator[plan.Call]:
    """Yield the plan's entry for each item, or a single one. Raises PackError.

    `add_files` gets each entry, and the texts that may name the entry's own files.
    """
    program = command.program
    template = Template(program.words, command.headings, command.named)
    for number, row in enumerate(command.items or [("",)], 1):
        if command.items is None:
            words = program.words
            paths = []
        elif command.lines_file:
            from grid.packing.commands import shell_lines

            words = [*program.words, *row]
            paths = shell_lines.words_of(*row)
        else:
            words = template.command(row, number)
            paths = template.paths(row, number)
        call = add_files(
            plan.Call(command.label(row), [*program.interpreter, *words], {}, []), paths
        )
        # Only a Slurm script has `adjust`, which adds its settings to the entry.
        yield command.adjust(call) if command.adjust else call
