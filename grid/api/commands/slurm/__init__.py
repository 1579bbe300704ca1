"""Runs a command with the variables, output files and helper programs that Slurm would give it.

A submitted sbatch script becomes a *plan*, which is a list of commands (`plan.Call`): one for a
plain script, or one for each index of a job array. A command's *position* is its index in the plan.
Each command is one task, and the worker that gets it calls `execute`.

`grid.packing.commands.slurm` decides all that is known at submission, and stores it in `Call.slurm`
as the fields of a `Batch`. This module adds what depends on the job's id or on the machine.

The subpackage `srun` emulates Slurm's program, and the folder `bin` has replacements for `module`.

Slurm's job ids are numbers. A command's is derived from the grid job's id and the command's
position, so it is the same for every attempt, on every machine and under a new leader.
"""

from __future__ import annotations

import builtins
import contextlib
import os
import re
import shlex
import shutil
import sys
import tempfile
from functools import partial
from pathlib import Path
from typing import IO, Final

from grid.api.commands import plan, process
from grid.api.commands.plan import Batch
from grid.api.commands.slurm.srun import formats, step
from grid.api.commands.slurm.srun.formats import Variables
from grid.api.folders import effects, outside_writes
from grid.api.folders.tmpdir_results import SLURM_PREFIX
from grid.api.session.current import current
from grid.platform import processes

FIRST_ID: Final = 100_000_000
"""The lowest job id. A cluster's own ids stay below 2**26, so `scancel $SLURM_JOB_ID` can't hit a
real job. The highest id still fits into a signed 32-bit integer, as a random seed may have to.
"""
SRUN: Final = (
    "import sys; sys.path.append(sys.argv[1]); from srun.step import main; "
    "sys.exit(main(*sys.argv[2:]))"
)
"""The Python code that starts srun without importing grid."""
NOT_FOUND_HANDLER: Final = """() {{
    if [ "$1" = srun ]; then shift; exec {srun} "$@"; fi
    if [[ $1 = scontrol && " ${{*:2}} " =~ " requeue"(hold)?" " ]]; then : >{requeued}; fi
    echo "$0: line $BASH_LINENO: $1: command not found" >&2; return 127
}}"""
"""The function that bash calls, in a new process, for a command that is not on PATH."""
REQUEUED: Final = "requeued"
"""The handler creates this file in the run's folder if the script calls `scontrol requeue`."""
SCONTROL_FAILED: Final = re.compile(
    r"scontrol\W?: (?:not found|No such file)|directory: 'scontrol'|job id specified for job"
)
"""Matches what sh, env, Python or a real Slurm say at a call of scontrol that bash can't note."""
READ_BYTES_MAX: Final = 64 << 10
"""Such calls are sought in this much of the end of each output."""
NOT_REQUEUED: Final = (
    "scontrol requeue has no effect on the grid, so the script has ended with work left: "
    "submit it with --resumable --retries N"
)
REQUEUE_HINT: Final = (
    "the script has called scontrol, which the grid lacks. In place of scontrol requeue, submit it "
    "with --resumable --retries N, which runs it again from the files that it has left"
)


def execute(
    call: plan.Call,
    argv: list[str],
    stdin: str,
    timeout_s: float,
    attempt: process.Attempt | None = None,
    retries: int = 0,
    guards: process.Guards | None = None,
) -> process.Ended:
    """Run a command as `process.execute` does, and also write its output to Slurm's files."""
    batch = Batch(*call.slurm)
    # `task` is (stage, index, attempt), and a task's index is its command's position.
    variables = _variables(call, current().task[1])
    if attempt is not None and attempt.number:
        variables["SLURM_RESTART_COUNT"] = str(attempt.number)
        batch = batch._replace(appends=True)
    # Remove the kernel's limit on allocations, because Java and threaded libraries reserve far more
    # than their scripts ask for. Like Slurm, the peer still limits the memory that is in use.
    processes.limit_allocations(0)
    with contextlib.ExitStack() as stack:
        run_folder = stack.enter_context(
            tempfile.TemporaryDirectory(
                prefix=SLURM_PREFIX, dir=os.environ.get("TMPDIR"), ignore_cleanup_errors=True
            )
        )
        os.mkdir(temporary := f"{run_folder}/tmp")
        env = {**variables, **os.environ, "TMPDIR": temporary, "SLURM_TMPDIR": temporary}
        env |= install_tools(run_folder)
        os.makedirs(batch.directory, exist_ok=True)
        out = stack.enter_context(_open(batch, batch.output, variables))
        err = stack.enter_context(_open(batch, batch.error, variables)) if batch.error else out
        stdin_path = _path(batch, batch.input, variables) if batch.input else stdin
        notice = process.Notice(*batch.notice) if batch.notice else None
        # `steps` lists the process groups of the script's running sruns, so they can be signalled.
        steps = partial(step.groups, run_folder)
        logs = out, err
        if attempt is not None:
            err.write(attempt.line)
        ended = process.execute(
            argv, stdin_path, timeout_s, logs, notice, steps, env, batch.directory, attempt, guards
        )
        has_requeued = os.path.exists(f"{run_folder}/{REQUEUED}")
        is_cut_short = has_requeued and not (ended.status or ended.is_unfinished)
        if is_cut_short:
            ended = ended._replace(status=1, why=NOT_REQUEUED)
        # `why` is set only if the command didn't exit by itself, as after a timeout.
        if ended.why:
            err.write(os.fsencode(f"grid: {ended.why}\n"))
        has_failed = ended.status and not ended.is_unfinished
        needs_hint = has_failed and not (retries and current().setup.is_resumable)
        if needs_hint and not is_cut_short and (has_requeued or _calls_scontrol(ended)):
            # `warn` would queue it only once, and an attempt that is retried loses its notices.
            outside_writes.current.unsent().notices.append(effects.Notice(REQUEUE_HINT))
        return ended


def _calls_scontrol(ended: process.Ended) -> bool:
    """Return True if a program other than bash has called scontrol, with whichever subcommand."""
    ends = (bytes(memoryview(data)[-READ_BYTES_MAX:]) for data in (ended.out, ended.err))
    return any(SCONTROL_FAILED.search(os.fsdecode(end)) for end in ends)


def install_tools(folder: str) -> Variables:
    """Write our `srun` and `module` into `folder`. Return the variables that make them findable."""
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
        srun=shlex.quote(f"{tools}/srun"), requeued=shlex.quote(f"{folder}/{REQUEUED}")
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
    first_job_id = FIRST_ID + int(current().setup.job[:7], 16)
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
