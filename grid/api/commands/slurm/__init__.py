"""Runs a command with the variables, output files and helper programs that Slurm would give it.

`grid.packing.commands.slurm` decides all that is known at submission. This module adds what depends
on the job's id or on the machine. The folder `bin` has the stand-ins for `srun` and `module`.

Slurm's job ids are numbers. A command's is derived from the grid job's id and the command's
position, so it is the same for every attempt, on every machine and after a takeover.
"""

from __future__ import annotations

import contextlib
import os
import re
import shlex
import shutil
import tempfile
from pathlib import Path
from typing import IO, Final, NamedTuple

from grid.api.commands import plan, process
from grid.api.session.current import current
from grid.platform import processes

FIRST_ID: Final = 100_000_000
"""The lowest job id. A cluster's own ids stay below 2**26, so `scancel $SLURM_JOB_ID` can't hit a
real job. The highest id still fits into a signed 32-bit integer, as a random seed may have to.
"""
NO_INDEX: Final = "4294967294"
"""Slurm writes this for `%a` in a job that is no array."""
SYMBOL: Final = re.compile(r"%(\d*)([%AaJjNnstux])")
"""Matches a replacement symbol in the name of a file, with its width."""
WIDTH_MAX: Final = 10
"""Slurm pads a number to at most this many digits."""


class Batch(NamedTuple):
    """The facts about a Slurm script that are the same for all of its commands."""

    variables: dict[str, str]
    directory: str = "."
    """The folder in which the script starts. The following patterns are relative to it."""
    output: str = os.devnull
    error: str = ""
    """The pattern of the file for stderr, or "" if stderr joins stdout."""
    input: str = ""
    appends: bool = False


def execute(call: plan.Call, argv: list[str], stdin: str, timeout_s: float) -> process.Ended:
    """Run a command as `process.execute` does, and also write its output to Slurm's files."""
    batch = Batch(*call.slurm)
    variables = _variables(call, current().task[1])
    # Slurm limits only the memory that is in use, which the peer measures too. Java and threaded
    # libraries reserve far more than their scripts ask for.
    processes.limit_allocations(0)
    with contextlib.ExitStack() as stack:
        own = stack.enter_context(tempfile.TemporaryDirectory(ignore_cleanup_errors=True))
        os.mkdir(temporary := f"{own}/tmp")
        os.mkdir(tools := f"{own}/bin")
        env = {**variables, **os.environ, "TMPDIR": temporary, "SLURM_TMPDIR": temporary}
        env["PATH"] = os.pathsep.join([tools, *os.get_exec_path()])
        for tool in Path(__file__).with_name("bin").iterdir():
            # An installed package may have lost its executable bits.
            os.chmod(path := shutil.copyfile(tool, f"{tools}/{tool.name}"), 0o700)
            # This exported function outlasts a login shell's profile, which replaces PATH.
            env[f"BASH_FUNC_{tool.name}%%"] = f'() {{ {shlex.quote(path)} "$@"; }}'
        os.makedirs(batch.directory, exist_ok=True)
        out = stack.enter_context(_open(batch, batch.output, variables))
        err = stack.enter_context(_open(batch, batch.error, variables)) if batch.error else out
        source = _path(batch, batch.input, variables) if batch.input else stdin
        ended = process.execute(argv, source, timeout_s, (out, err), env=env, cwd=batch.directory)
        if ended.why:
            err.write(os.fsencode(f"grid: {ended.why}\n"))
        return ended


def report_loss(call: plan.Call, position: int, why: str) -> None:
    """Write the reason into a Slurm script's file, if its output was lost with its worker."""
    if call.slurm:
        # Other commands may have written to the same file.
        batch = Batch(*call.slurm)._replace(appends=True)
        pattern, variables = batch.error or batch.output, _variables(call, position)
        hint = f"grid logs {current().setup.job[:8]} --task 0:{position}"
        with contextlib.suppress(OSError), _open(batch, pattern, variables) as file:
            file.write(os.fsencode(f"grid: {why}. For what it had printed, type: {hint}\n"))


def _variables(call: plan.Call, position: int) -> dict[str, str]:
    """Return the SLURM_* variables of the command at this position in the plan."""
    first = FIRST_ID + int(current().setup.job[:7], 16)
    found = Batch(*call.slurm).variables | {"SLURM_SUBMIT_DIR": os.getcwd()}
    found |= dict.fromkeys(("SLURM_JOB_ID", "SLURM_JOBID"), str(first + position))
    # MPI's launchers compare these with the host's name, and would try to reach any other node.
    nodes = "SLURMD_NODENAME", "SLURM_NODELIST", "SLURM_JOB_NODELIST"
    found |= dict.fromkeys(nodes, os.uname().nodename.partition(".")[0])
    if "SLURM_ARRAY_TASK_COUNT" in found:
        found |= {"SLURM_ARRAY_JOB_ID": str(first), "SLURM_ARRAY_TASK_ID": str(int(call.item))}
    return found


def _path(batch: Batch, pattern: str, variables: dict[str, str]) -> str:
    """Return the path that one of sbatch's filename patterns stands for."""
    job = variables["SLURM_JOB_ID"]
    numbers = {"j": job, "J": job, "n": "0", "t": "0"}
    numbers["A"] = variables.get("SLURM_ARRAY_JOB_ID", job)
    numbers["a"] = variables.get("SLURM_ARRAY_TASK_ID", NO_INDEX)
    names = {"N": "SLURMD_NODENAME", "u": "SLURM_JOB_USER", "x": "SLURM_JOB_NAME"}
    texts = {"%": "%", "s": "batch"} | {key: variables[name] for key, name in names.items()}

    def value(match: re.Match[str]) -> str:
        width = min(int(match[1] or 0), WIDTH_MAX)
        return texts[match[2]] if match[2] in texts else numbers[match[2]].zfill(width)

    # A backslash switches the symbols off.
    name = re.sub(r"\\(.?)", r"\1", pattern) if "\\" in pattern else SYMBOL.sub(value, pattern)
    return os.path.normpath(os.path.join(batch.directory, name))


def _open(batch: Batch, pattern: str, variables: dict[str, str]) -> IO[bytes]:
    """Open an output file, and create its folder if that is missing."""
    path = _path(batch, pattern, variables)
    os.makedirs(os.path.dirname(path) or ".", exist_ok=True)
    return open(path, "ab" if batch.appends else "wb")
