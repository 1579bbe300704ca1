"""The script of a batch job, which maps its commands over the grid and reports their outcomes.

The *plan* is the file that lists the commands, one on each line (see `plan.py`). A command's *item*
is the value for which it runs, such as `a.txt` in `grid submit --each '*.txt' -- gzip {}`.

Each command is a task, and runs in a copy of the job's folder. The files that it has changed come
back with its result, and are merged into this script's folder. Two commands *conflict* if their
changes to one file can't be merged. A command's *own files* are the inputs that only it gets, such
as `a.txt` above.

`main` reads the plan, adapts three mechanisms from Python functions to shell commands, and then
prints each command's output and a summary of the failures.

Everything that this script prints follows from the plan and the tasks' results, in the order of the
items. When another machine takes the job over, its run therefore prints the same bytes.
"""

from __future__ import annotations

import fnmatch
import glob
import os
import re
import sys
from collections.abc import Callable, Iterator
from functools import partial
from typing import Final

from grid.api.commands import plan, process, task
from grid.api.commands.own_files import OwnFiles
from grid.api.commands.resumable.output import EarlyOutput
from grid.api.commands.stage import GRID_FAILED, CommandStage
from grid.api.errors import TaskTimeout, tell
from grid.api.folders import folder, outside_writes
from grid.api.folders.merging.arrivals import Arrivals
from grid.api.session.current import current
from grid.api.stages import input_reads
from grid.ipc.patterns import REMOVED_INPUTS, plain_name, unfinished_folder
from grid.ipc.phrases import command, plural
from grid.ipc.reuse.book import EVERY_PROGRAM, Book

FAILED: Final = 1
"""The exit status of a job in which some items have failed."""
SAMPLE_PATHS: Final = 1_000
STALE: Final = (
    "it did not see an earlier command's change to {}, because each command has its own copy of "
    "the folder: add --in-place, or run both commands in one script"
)
WORD: Final = re.compile(r"""(>*)\s*["']?([^\s;|&()<>="']+)""")
"""Matches a word of a shell command, and the `>` or `>>` before it."""


def main(revise: Callable[[list[str]], list[str]] = lambda lines: lines) -> int:
    """Run all commands of the plan, print their output, and return the job's exit status.

    A job with a single command ends with that command's status. A job with items ends with `FAILED`
    if any command has failed. A command also fails if its change to a file conflicts with another
    command's, or if it has missed an earlier command's change under `--jobs 1`.

    `revise` takes the plan's lines of commands and returns those to run. A job with dependencies
    uses it to list its items only when it starts (see `grid.packing.commands.late`).
    """
    with open(task.fetch(plan.PLAN), encoding="ascii") as file:
        # The first line has the options of the whole job, and each further line is one command.
        settings, pace = plan.read_first_line(file.readline())
        # Some lines are padded (see `grid.packing.borders`), which `--reuse` must not notice.
        lines = revise([line.lstrip() for line in file])
    assert folder.current is not None, "a batch job has no copy of its folder"

    conflicts: list[str] = []
    missed: list[str] = []
    arrivals = folder.current.copy.arrivals
    own_files = _adapt_merging(arrivals, lines, conflicts)
    if pace.limit == 1:
        arrivals.siblings.missed = missed
    _adapt_reuse_and_placement()

    # Run the commands, and print their output in order.
    stage = CommandStage(settings, pace, lines)
    early_output = None
    if current().setup.is_resumable and not settings.has_items:
        early_output = EarlyOutput()
    failures: list[str] = []
    removed: list[str] = []
    status = stopped = 0
    unfinished = len(lines)
    for position, result in stage.outcomes():
        unfinished -= 1
        # A failed command is an ordinary result. An exception means that its task failed instead.
        if isinstance(result, Exception):
            result = _lost(result, lines[position], position)
        status, why, out, err = result.ended
        if early_output is not None:
            out, err = early_output.rest(out, err)
        for stream, data in ((sys.stdout, out), (sys.stderr, err)):
            stream.buffer.write(data)
            stream.buffer.flush()
        if result.ended.is_unfinished:
            stopped += 1
            continue
        removed += (os.path.relpath(path, arrivals.root) for path in result.removed_inputs)
        if status:
            # Give advice if the error output names a file that the command was not given.
            own_files.check_errors(position, err)
        if pace.limit == 1:
            missed += _named_changes(plan.read_call(lines[position]), position, arrivals)
            conflicts += (STALE.format(arrivals.shown(name)) for name in missed[:1])
            missed.clear()
        # Taking this result has merged its files, so any new conflicts are this command's.
        if conflicts and not status:
            stage.add_failures(1)
            status = FAILED
            why = conflicts[0]
        conflicts.clear()
        if status and settings.has_items:
            item = plan.read_call(lines[position]).item
            failures.append(f"  {command(item)}: {why or f'exit status {status}'}")
        elif why:
            tell(why)

    # This folder never had the commands' own files, so the leader can't see that they are gone.
    if removed:
        with open(f"{arrivals.root}/{REMOVED_INPUTS}", "wb") as listed:
            listed.write(os.fsencode("\0".join(own_files.wholly_removed(removed))))

    _tell_summary(stage, len(lines), failures, stopped, unfinished)
    return FAILED if failures else status


def _adapt_reuse_and_placement() -> None:
    # The `judge` exists only with `--reuse`, and decides which results of an
    # earlier job (described by `book`) to keep. It gets two functions: one returns a command's
    # item, and the other says whether a result is a failure.
    if (judge := current().judge) is not None:
        judge.commands = (
            partial(_reusable_item, judge.book),
            lambda result: result.ended.status != 0,
        )

    # The scheduler prefers machines that have the files which a task's argument
    # names. Here the argument is a line of the plan, so the paths must be extracted from it.
    input_reads.paths_in = _input_paths


def _lost(error: Exception, line: str, position: int) -> task.Result:
    """Return the result of a command whose task has failed with `error`."""
    from grid.api.commands.slurm import runs

    status = process.TIMED_OUT if isinstance(error, TaskTimeout) else GRID_FAILED
    result = task.Result(process.Ended(status, str(error).partition("\n")[0]))
    # A Slurm script's output was lost with its task, so write the reason into its file.
    runs.report_loss(plan.read_call(line), position, result.ended.why)
    return result


def _tell_summary(
    stage: CommandStage, total: int, failures: list[str], stopped: int, unfinished: int
) -> None:
    # Only a mixture of systems is worth a note.
    if 0 < (on_macos := outside_writes.current.macos_results) < stage.returned:
        tell(
            f"{on_macos:,} of the commands ran on macOS and the others on Linux, where programs "
            "such as sed, sort and date behave differently. To use one system, choose its "
            "machines with --tag"
        )
    if failures:
        tell("\n".join([f"{len(failures):,} of {total:,} commands failed:", *failures]))
    if stopped:
        setup = current().setup
        where = "the job's folder" if setup.in_place else unfinished_folder(setup.job)
        commands = plural(stopped, "command")
        tell(f"the job has stopped {commands}, whose unfinished files are in {where}")
    if unfinished and current().stop_order is None:
        tell(f"--fail-fast has stopped or skipped {plural(unfinished, 'command')}")


def _adapt_merging(arrivals: Arrivals, lines: list[str], conflicts: list[str]) -> OwnFiles:
    """Adapt `arrivals`, which merges the files of tasks' results into this process's folder.

    It then adds to `conflicts` instead of raising, so that a conflict fails only its own command.
    """
    own_files = OwnFiles(lines, arrivals.root)
    # This folder lacks the commands' own files, so `arrivals` must be told that they are inputs.
    arrivals.conflicts, arrivals.inputs = conflicts, own_files.names
    # `check_miss` warns if a command looked for another's own file. `is_log` recognizes Slurm's
    # output files, which the grid has written and not the command.
    arrivals.check_miss, arrivals.siblings.is_log = own_files.check_miss, own_files.is_log
    return own_files


def _named_changes(call: plan.Call, position: int, arrivals: Arrivals) -> Iterator[str]:
    """Yield the files that a command names, and that an earlier command has changed.

    A result lists neither the reads of the command's own files, nor the files that a program other
    than Python has sought in vain. Its words are the evidence for those. A shared file that the
    command has changed too doesn't count, because it is an output such as a log.
    """
    words = WORD.findall(" ".join(call.argv))
    overwritten = {os.path.normpath(word) for arrow, word in words if arrow == ">"}
    for path in dict.fromkeys([*call.files, *call.argv, *(word for _, word in words)]):
        name = os.path.relpath(os.path.abspath(path), arrivals.root)
        names = [name]
        # A pattern without a letter or digit may be anything, such as a product in `$((a * b))`.
        if glob.has_magic(path) and any(map(str.isalnum, path)):
            matches = fnmatch.filter(arrivals.made, name)
            names += (each for each in matches if each.count("/") == name.count("/"))
        for each in names:
            writers = arrivals.siblings.writers(each)
            is_input = position not in writers or (path in call.files and path not in overwritten)
            if is_input and min(writers, default=position) < position:
                yield each


def _input_paths(line: str) -> list[str]:
    """Return the paths under which the manifest lists the files that only this command gets."""
    paths = [*plan.read_call(line).files]
    # A sample says well enough which machines have a large data set.
    return [plain_name(plan.input_name(path)) for path in paths[:: 1 + len(paths) // SAMPLE_PATHS]]


def _reusable_item(known: Book, line: str) -> str | None:
    """Return the item by which `--reuse` matches a line of the plan with an earlier job's command.

    Return None if the command must run again, because it names an edited file or because
    `--keep-results-of` doesn't cover its program. `known` describes the earlier job.
    """
    call = plan.read_call(line)
    if known.edited and not call.named(os.getcwd()).isdisjoint(known.edited):
        return None
    is_kept = any(each == EVERY_PROGRAM or plan.runs(call.argv, each) for each in known.kept)
    return call.item if is_kept else None
