"""Runs one command as a task, in the worker's copy of the job's folder.

Files that all commands share are part of that copy, which the worker resets after every task (see
`grid.api.folders.folder`). A command's own input files are not, because every machine would then
need all of them. The task puts them in place (`input_copies.py`). They are real files and not
links, because programs such as gzip refuse links, and others change their input.

Afterwards, the task removes each copy that the command has left unchanged. The worker then sees
only the command's outputs and changed inputs, and sends those with the result. A retry makes new
copies, so every attempt sees the inputs as they were submitted.

For example, `gzip -k data/a.txt` gets a folder `data` with a copy of a.txt. The unchanged copy is
removed afterwards, so the result brings only data/a.txt.gz.

The *plan* (`plan.py`) is the list of the job's commands. Each line has one command's words, its own
input files and the folders that it needs.
"""

from __future__ import annotations

import contextlib
import os
import re
import sys
from collections.abc import Callable
from functools import partial
from shutil import which
from typing import Final, NamedTuple, Protocol

from grid.api.commands import error_paths, plan, process
from grid.api.commands.input_copies import InputCopies
from grid.api.commands.input_copies import fetch as fetch
from grid.api.errors import GridError, with_cause
from grid.api.folders import (
    large_files,
    observer,
    outside_writes,
    sandbox_messages,
    tmpdir_results,
    unsent_messages,
)
from grid.api.session.current import current
from grid.ipc import blame, wire
from grid.ipc.attempts import COMMAND, Cause, may_repeat
from grid.ipc.patterns import RECEIPTS
from grid.ipc.phrases import last_line
from grid.platform.host import is_macos

ERROR_BYTES_MAX: Final = 8 << 10
"""The cause of a failure is sought in this many bytes at the end of the command's stderr."""


class Host(process.Guards, Protocol):
    """The guards of a Python command, which also provide those of other commands."""

    def for_wrapper(self, argv: list[str]) -> process.Guards | None:
        """Return the guards for the Python programs that a command starts, if it needs any."""


guards: Host | None = None
"""The worker assigns this when it starts."""


class Result(NamedTuple):
    """The result of a command's task."""

    ended: process.Ended
    removed: int = 0
    """Only stored results have a number here, which is not used."""
    removed_inputs: tuple[str, ...] = ()
    """The own files and their folders that the command has removed, relative to its folder."""


def run(settings: plan.Settings, line: str) -> Result:
    """Run the command that this line of the plan describes.

    A failure is returned as a result, so that the command's output and files arrive whole. If the
    command has retries left, or gets a trial on another machine, GridError is raised instead, which
    makes the grid run it again. Raises GridError or OSError if an input can't be fetched or copied.
    """
    call = plan.read_call(line)
    copies = InputCopies(call)
    is_shell = current().setup.is_shell
    try:
        # 1. Put the command's own files in place.
        copies.place(may_move=not settings.has_items)
        # 2. Choose the program and its stdin, and run it. A job's conda packages may include
        # another Python than the one that runs this process.
        python = os.environ.get("GRID_CONDA_PYTHON", sys.executable)
        program = python if call.argv[0] == plan.JOB_PYTHON else call.argv[0]
        # The stdin was either sent with the job, or is a file in the working folder.
        stdin = large_files.readable(fetch(plan.STDIN)) if settings.has_stdin else os.devnull
        if path := current().setup.stdin_path:
            stdin = os.path.abspath(path)
        if os.path.basename(program).startswith("python"):
            # With -c or -m, Python lists the working folder in order to import modules. That must
            # not be recorded as a sign that the command depends on the folder's contents.
            observer.expect_listing(os.getcwd())
        execute: Callable[..., process.Ended] = process.execute
        if call.slurm:
            # This import would take a third of the start of every other job's workers.
            from grid.api.commands.slurm import runs

            execute = partial(runs.execute, call)
        # A word with the prefix `SCRIPTS` stands for the submitted copy of a Slurm script.
        words = [fetch(word) if word.startswith(plan.SCRIPTS) else word for word in call.argv[1:]]
        if is_shell:
            execute = partial(_run_shell, [program, *words])
        else:
            execute = partial(execute, [program, *words], stdin, settings.timeout_s)
        if guards is not None and not is_shell:
            is_python = _can_be_guarded(call, program)
            chosen = guards if is_python else guards.for_wrapper([program, *words])
            execute = partial(execute, guards=chosen)
        if current().setup.is_resumable:
            from grid.api.commands.resumable import attempt

            execute = partial(attempt.execute, execute, [call.item, *call.argv], settings.has_items)
        ended = execute()
        if ended.is_unfinished:
            process.settle_stop()
    finally:
        # 3. Remove the inputs that the command has left unchanged, and the unused folders.
        removed_inputs = copies.remove()
    if ended.status and not (ended.is_unfinished or is_shell):
        why = ended.why or f"exit status {ended.status}"
        _explain(program, ended)
        is_sigill = ended.status == process.SIGILL_STATUS
        if _runs_again(last_line(ended.err) or why, is_sigill, settings.retries):
            cause = Cause.ILLEGAL_INSTRUCTION if is_sigill else Cause.ERROR
            raise with_cause(GridError(why), cause)
        current().trace_failure(why)
        if _is_grids_fault(program, ended):
            process.set_files_aside(_logs(call))
    if tmpdir_results.sender:
        for output in ended.out, ended.err:
            tmpdir_results.sender.note_end(output)
    report_system()
    return Result(ended, removed_inputs=tuple(removed_inputs))


def _run_shell(argv: list[str], attempt: process.Attempt) -> process.Ended:
    """Run `argv` on a shell job's main terminal, which first shows the attempt's line.

    The server starts as this worker's fork server did, and so can import `grid`. The option -E
    keeps the job's PYTHONPATH, which is meant for the user's programs, away from it.
    """
    setup = current().setup
    # The folder has another path while a resumable program runs.
    receipts = os.path.relpath(f"{setup.code}/{RECEIPTS}", setup.workdir)
    settings = setup.job, setup.job_name, setup.name, receipts, setup.spool, setup.grace_s
    words = *settings, "sandbox" if setup.sandbox else "", os.fsdecode(attempt.line), *argv
    server = [sys.executable, "-E", *sys.orig_argv[1:], *(f"shell={word}" for word in words)]
    return process.execute(server, None, 0, attempt=attempt)


def _can_be_guarded(call: plan.Call, program: str) -> bool:
    """Return True if this worker's Python runs a file, a module with -m or a line with -c."""
    has_no_file = call.argv[1:2] in (["-m"], ["-c"])
    # The guards could not carry out a lazy import while the program runs.
    if "PYTHON_LAZY_IMPORTS" in os.environ:
        return False
    return (call.argv[0] == plan.JOB_PYTHON or has_no_file) and which(program) == sys.executable


def _explain(program: str, ended: process.Ended) -> None:
    """Have the script say, once for all commands, if the failure comes from running in a job."""
    if ended.status in (process.NOT_FOUND, process.TIMED_OUT):
        return
    errors = os.fsdecode(bytes(memoryview(ended.err)[-ERROR_BYTES_MAX:]))
    output = bytes(memoryview(ended.out)[-ERROR_BYTES_MAX:])
    # From Python 3.14 on, pdb asks a question on stdout and exits without a traceback.
    if "bdb.BdbQuit" in errors or b"Quitting pdb" in output:
        outside_writes.current.warn(unsent_messages.NO_TERMINAL)
        return
    text = sandbox_messages.program_note(program, f"{errors}\n{ended.why}", current().setup)
    # A guarded program has already said it.
    if text and text not in errors:
        outside_writes.current.warn(text)


def _is_grids_fault(program: str, ended: process.Ended) -> bool:
    """Return True if a command has failed for a reason that it wouldn't have had at home."""
    # At its time limit, a program has had the chance to save its work.
    if ended.status == process.TIMED_OUT:
        return False
    end = bytes(memoryview(ended.err)[-ERROR_BYTES_MAX:])
    errors = os.fsdecode(end)
    return bool(
        blame.is_on_grid(ended.status, end)
        or re.search(process.GUARDS_FAILURE, ended.err)
        or sandbox_messages.program_note(program, errors, current().setup)
        or error_paths.unsent_in(errors)
    )


def _logs(call: plan.Call) -> list[str]:
    """Return the paths of a Slurm script's files for stdout and stderr."""
    from grid.api.commands.slurm import runs

    return runs.log_paths(call, current().task[1])


def _runs_again(error: str, is_sigill: bool, retries: int) -> bool:
    """Return True if the running command, which has failed, will run again."""
    session = current()
    # The first attempt is 0.
    stage, index, attempt = session.task
    question = partial(wire.MayRetry, stage=stage, index=index, is_sigill=is_sigill, error=error)
    with contextlib.suppress(GridError):
        session.requests.ask(question)
        return True
    return may_repeat(COMMAND, Cause.ERROR, attempt + 1, retries)


def report_system() -> None:
    """Mark the task's result if it comes from a Mac, whose programs may differ from Linux's."""
    if is_macos():
        outside_writes.current.unsent().notices.append(outside_writes.ON_MACOS)
