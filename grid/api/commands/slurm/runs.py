"""Runs a command with the variables, output files and helper programs that Slurm would give it.

A submitted sbatch script becomes a *plan*, which is a list of commands (`plan.Call`): one for a
plain script, or one for each index of a job array. A command's *position* is its index in the plan.
Each command is one task, and the worker that gets it calls `execute`.

`grid.packing.commands.slurm` decides all that is known at submission, and stores it in `Call.slurm`
as the fields of a `Batch`. This module adds what depends on the job's id or on the machine.

A command's Slurm id is the job's number plus the command's position, so it is the same for every
attempt, on every machine and under a new leader.

After `scontrol requeue`, the script is stopped and starts again in the same worker, where it finds
the files that it has left.
"""

from __future__ import annotations

import builtins
import contextlib
import os
import shlex
import shutil
import sys
import tempfile
from functools import partial
from os import access  # This name bypasses the grid's patches of `os`.
from pathlib import Path
from typing import IO, Final

from grid.api.commands import plan, process
from grid.api.commands.plan import Batch
from grid.api.commands.slurm.srun import formats, step
from grid.api.commands.slurm.srun.formats import Variables
from grid.api.folders.tmpdir_results import SLURM_PREFIX
from grid.api.session.current import current
from grid.ipc import patterns
from grid.ipc.job_numbers import CANCELLED_SUFFIX, number_of
from grid.platform import processes

SRUN: Final = (
    "import sys; sys.path.append(sys.argv[1]); from srun.step import main; "
    "sys.exit(main(*sys.argv[2:]))"
)
"""The Python code that starts srun without importing grid."""
NOT_FOUND_HANDLER: Final = """() {{
    if [ "$1" = srun ]; then shift; exec {srun} "$@"; fi
    echo "$0: line $BASH_LINENO: $1: command not found" >&2; return 127
}}"""
"""The function that bash calls, in a new process, for a command that is not on PATH."""
REQUEUED_FILE: Final = "requeued"
"""`scontrol requeue` creates this file in the run's folder."""
REQUEUED: Final = "requeued by scontrol"
CANCELLED: Final = "cancelled by scancel"
CANCELLED_STATUS: Final = 130


def execute(
    call: plan.Call,
    argv: list[str],
    stdin: str,
    timeout_s: float,
    attempt: process.Attempt | None = None,
    guards: process.Guards | None = None,
) -> process.Ended:
    """Run a command as `process.execute` does, and also write its output to Slurm's files."""
    # Remove the kernel's limit on allocations, because Java and threaded libraries reserve far more
    # than their scripts ask for. Like Slurm, the peer still limits the memory that is in use.
    processes.limit_allocations(0)
    run = partial(_run, call, argv, stdin, timeout_s, attempt, guards)
    ended = run(attempt.number if attempt else 0)
    # A resumable script must start again as a new attempt, which its snapshots belong to.
    for restarts in range(1, 1 if attempt else plan.REQUEUES_MAX + 1):
        if ended.why != REQUEUED:
            return ended
        earlier, ended = ended, run(restarts)
        ended = ended._replace(
            out=b"".join([earlier.out, ended.out]), err=b"".join([earlier.err, ended.err])
        )
    if ended.why == REQUEUED:
        limit = "--retries" if attempt else f"the limit of {plan.REQUEUES_MAX:,}"
        return ended._replace(why=f"{REQUEUED} more often than {limit} allows")
    return ended


def _run(
    call: plan.Call,
    argv: list[str],
    stdin: str,
    timeout_s: float,
    attempt: process.Attempt | None,
    guards: process.Guards | None,
    restarts: int,
) -> process.Ended:
    """Run the command once."""
    batch = Batch(*call.slurm)
    setup = current().setup
    # `task` is (stage, index, attempt), and a task's index is its command's position.
    position = current().task[1]
    variables = _variables(call, position)
    if restarts:
        variables["SLURM_RESTART_COUNT"] = str(restarts)
        batch = batch._replace(appends=True)
    records = os.path.join(setup.workdir, patterns.marker_name(setup.job), patterns.RECORDS)
    with contextlib.ExitStack() as stack:
        run_folder = stack.enter_context(
            tempfile.TemporaryDirectory(
                prefix=SLURM_PREFIX, dir=os.environ.get("TMPDIR"), ignore_cleanup_errors=True
            )
        )

        def why_recalled() -> str:
            if setup.in_place and access(f"{records}/{position}{CANCELLED_SUFFIX}", os.F_OK):
                return CANCELLED
            return REQUEUED if access(f"{run_folder}/{REQUEUED_FILE}", os.F_OK) else ""

        if why_recalled():
            return process.Ended(CANCELLED_STATUS, CANCELLED)
        os.mkdir(temporary := f"{run_folder}/tmp")
        env = {**variables, **os.environ, "TMPDIR": temporary, "SLURM_TMPDIR": temporary}
        env |= install_tools(run_folder)
        os.makedirs(batch.directory, exist_ok=True)
        out = stack.enter_context(_open(batch, batch.output, variables))
        err = stack.enter_context(_open(batch, batch.error, variables)) if batch.error else out
        stdin_path = _path(batch, batch.input, variables) if batch.input else stdin
        notice = plan.Notice(*batch.notice) if batch.notice else None
        # `steps` lists the process groups of the script's running sruns, so they can be signalled.
        steps = partial(step.groups, run_folder)
        if attempt is not None:
            err.write(attempt.line)
        ended = process.execute(
            argv,
            stdin_path,
            timeout_s,
            (out, err),
            notice,
            steps,
            env,
            batch.directory,
            attempt,
            guards,
            why_recalled,
        )
        # The script may have ended by itself before the worker has looked.
        if not ended.is_unfinished and (why := why_recalled()):
            status = CANCELLED_STATUS if why == CANCELLED else process.TIMED_OUT
            ended = ended._replace(status=status, why=why)
        # `why` is set only if the command didn't exit by itself, as after a timeout.
        if ended.why:
            err.write(os.fsencode(f"grid: {ended.why}\n"))
        return ended


def install_tools(folder: str) -> Variables:
    """Write our stand-ins into `folder`, and return the variables that make them findable."""
    package_folder = Path(__file__).parent
    os.mkdir(tools := f"{folder}/bin")
    os.mkdir(f"{folder}/{step.GROUPS}")
    scripts = {tool.name: tool.read_text() for tool in (package_folder / "bin").iterdir()}
    # Debian's sh would drop the functions that a script exports to its steps. With -p, bash passes
    # them on, and reads no startup file.
    shell = "/bin/bash -p" if os.path.exists("/bin/bash") else "/bin/sh"
    srun = shlex.join([sys.executable, "-I", "-S", "-c", SRUN, str(package_folder), folder])
    scripts["srun"] = f'#!{shell}\nexec {srun} "$@"\n'
    env = {"PATH": os.pathsep.join([tools, *os.get_exec_path()])}
    for name, text in scripts.items():
        Path(path := f"{tools}/{name}").write_bytes(os.fsencode(text))
        os.chmod(path, 0o700)
        # With `#!/bin/bash -l`, the login profile replaces PATH, and our tools would drop out of
        # it. Each tool is therefore also exported as a bash function, which survives that.
        # For srun, a function has a drawback: after `srun ... &`, `$!` is a subshell that passes no
        # signal on. So srun is a function only if it must hide a real one on this machine.
        # Otherwise, bash's handler for unknown commands starts it.
        if name != "srun" or shutil.which(name):
            env[f"BASH_FUNC_{name}%%"] = f'() {{ {shlex.quote(path)} "$@"; }}'
    env["BASH_FUNC_command_not_found_handle%%"] = NOT_FOUND_HANDLER.format(
        srun=shlex.quote(f"{tools}/srun")
    )
    return env


def log_paths(call: plan.Call, position: int) -> list[str]:
    """Return the absolute paths of the files that get a command's stdout and stderr."""
    if not call.slurm:
        return []
    batch = Batch(*call.slurm)
    variables = _variables(call, position)
    return [os.path.abspath(_path(batch, each, variables)) for each in (batch.output, batch.error)]


def report_loss(call: plan.Call, position: int, why: str) -> None:
    """Write the reason into a Slurm script's file, if its output was lost with its worker."""
    if call.slurm:
        # Other commands may have written to the same file.
        batch = Batch(*call.slurm)._replace(appends=True)
        pattern = batch.error or batch.output
        variables = _variables(call, position)
        hint = f"grid logs {current().setup.job[:8]} --task 0:{position}"
        with contextlib.suppress(OSError), _open(batch, pattern, variables) as file:
            file.write(os.fsencode(f"grid: {why}. For what it had printed, type: {hint}\n"))


def _variables(call: plan.Call, position: int) -> Variables:
    """Return the SLURM_* variables of the command at this position in the plan."""
    first_job_id = number_of(current().setup.job)
    variables = Batch(*call.slurm).variables | {"SLURM_SUBMIT_DIR": os.getcwd()}
    variables |= dict.fromkeys(("SLURM_JOB_ID", "SLURM_JOBID"), str(first_job_id + position))
    # MPI's launchers compare these with the host's name, and would try to reach any other node.
    node_variables = "SLURMD_NODENAME", "SLURM_NODELIST", "SLURM_JOB_NODELIST"
    variables |= dict.fromkeys(node_variables, os.uname().nodename.partition(".")[0])
    # In a job array, `call.item` is the command's array index, which may differ from its position.
    if "SLURM_ARRAY_TASK_COUNT" in variables:
        variables |= {
            "SLURM_ARRAY_JOB_ID": str(first_job_id),
            "SLURM_ARRAY_TASK_ID": str(int(call.item)),
        }
    return variables


def _path(batch: Batch, pattern: str, variables: Variables) -> str:
    """Return the path that one of sbatch's filename patterns stands for."""
    return os.path.normpath(os.path.join(batch.directory, formats.file_name(pattern, variables)))


def _open(batch: Batch, pattern: str, variables: Variables) -> IO[bytes]:
    """Open an output file, and create its folder if that is missing."""
    path = _path(batch, pattern, variables)
    os.makedirs(os.path.dirname(path) or ".", exist_ok=True)
    # The grid patches `builtins.open` to learn whether a task overwrites a file or appends to it,
    # which decides how the file is merged with other tasks' versions. A plain `open` in the grid's
    # own modules bypasses the patch, so the grid would have to guess.
    return builtins.open(path, "ab" if batch.appends else "wb")
