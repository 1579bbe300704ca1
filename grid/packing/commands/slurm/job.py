"""Applies a script's `#SBATCH` lines (its directives) to its command and to the job's options.

The grid runs a Slurm script as a batch job. A `Command` describes such a job by a program and a
list of *items*. When the job is packed, each item becomes one command (a `Call`), which normally
gets the item as further arguments. Here the items are the indexes of a job array.

For example, `#SBATCH --array=1-10 --mem=4G` gives ten commands and the option `--memory 4G`. Each
command also gets a `Batch`, which holds its `SLURM_*` variables, its folder and its log files.

An option on the command line, or in a Python script's header, wins over the lines. An array from
the lines leaves the script's arguments as they are. `--array` on the command line also passes the
index as an argument, as it does for any command.

Paths here may contain two marker characters. `INDEX` stands for the array's index, and `UNKNOWN`
for text that is known only when the script runs, such as the job's id or a shell variable. Thus
`in/$SLURM_ARRAY_TASK_ID.csv` is `in/<INDEX>.csv`, and `case_$number` is `case_<UNKNOWN>`.
"""

from __future__ import annotations

import contextlib
import getpass
import os
import re
from pathlib import Path
from typing import Final

from grid.api.commands.plan import Batch, Call
from grid.api.commands.slurm.srun import formats
from grid.ipc import script_header
from grid.ipc.answers.machines import Machine
from grid.ipc.job_numbers import ARRAY_CHARS_MAX, ARRAY_RUNS_MAX
from grid.packing.commands import items
from grid.packing.commands.command import Command
from grid.packing.commands.slurm import inputs, resources
from grid.packing.commands.slurm.directives import Directives
from grid.packing.commands.slurm.inputs import INDEX
from grid.packing.path_literals import UNKNOWN
from grid.packing.terms import OptionValues

LOADS_MODULE: Final = re.compile(r"^[^#\n]*\b(module\s+(load|add|restore)|ml)\s+\w", re.MULTILINE)
"""Matches `module load NAME`, or its short form `ml NAME`, outside comments."""
NUMBERED_FOLDER: Final = re.compile(rf"\w[^/.]*{UNKNOWN}[^.]*")
"""Matches a path such as `case_$number`. The general search for a script's files ignores a partly
unknown path that has no suffix, so `_as_input` turns this one into a glob pattern.
"""
FIXED: Final = {
    "NNODES": 1,
    "JOB_NUM_NODES": 1,
    "NODEID": 0,
    "PROCID": 0,
    "LOCALID": 0,
    "CLUSTER_NAME": "grid",
    "JOB_PARTITION": "grid",
}
"""The variables that are the same for every job, without their prefix "SLURM_"."""


def as_batch(
    command: Command,
    directives: Directives,
    array: str | None,
    options: OptionValues,
    machines: list[Machine],
    *,
    has_files: bool,
    waits: bool,
) -> Command:
    """Return the command that runs the script as Slurm would, and add its needs to `options`.

    `array` is the value of `--array` on the command line, and `machines` are those that may run the
    job. If `has_files`, the script gets Slurm's working folder, log files and stdin (`--chdir`,
    `--output`, `--error` and `--input`). If the job `waits` for others, those may yet create the
    folder and the input. Notes for the user go to `directives.notes`. Raises PackError.

    The single commands don't exist yet. The result's `adjust` is applied to each of them when the
    job is packed.
    """
    for name, error in directives.errors.items():
        # A script may leave its array to the command line, as with `--array=1-$N`.
        if name != "array" or command.items is None:
            raise error
    # `program.words` are the script and its arguments, and `program.interpreter` precedes them.
    program = command.program
    sbatch_values = directives.values
    text = inputs.text_of(program.file)
    # A Python script may also have grid options in its PEP 723 header.
    header = script_header.read(Path(program.file), text).options if program.is_python else {}
    uses_sbatch_array = command.items is None and "array" in sbatch_values
    command, array = _with_array(command, directives, array, options)
    variables = _with_resources(command, directives, array, options, header, machines)

    batch = Batch(variables)
    in_place = "in-place" in options
    if has_files:
        batch = _with_files(batch, directives, bool(array), in_place, waits)
    if "signal" in sbatch_values:
        if not (header | options).get("task-timeout"):
            directives.warn(
                "signal", "is ignored, because the script has no time limit: add --time"
            )
        else:
            batch = batch._replace(notice=sbatch_values["signal"])
    # The run reads its stdin and the files that it appends to, so these are inputs too. Of
    # the symbols in their names, only %a (the index) and %x (the job's name) are filled in.
    input_patterns = [batch.input]
    if batch.appends:
        input_patterns += [batch.output, batch.error]
    symbols = {"%a": INDEX, "%x": variables["SLURM_JOB_NAME"]}
    input_paths = [
        formats.SYMBOL.sub(lambda match: symbols.get(match[0], UNKNOWN), path)
        for path in input_patterns
    ]
    # With `--in-place`, the job works in a folder that the machines share, so no input is sent.
    named_paths, sent_descriptions = (
        ([], []) if in_place else inputs.find(program, input_paths, batch.directory, options)
    )
    if not program.is_python and "requirements" not in options and LOADS_MODULE.search(text):
        directives.notes.append(
            "`module load` does nothing on the grid: each machine needs the programs on its PATH. "
            "To send them with the job, add -r environment.yml"
        )

    def adjust(call: Call) -> Call:
        """Give one command the Slurm settings, and the script's path as seen from `--chdir`."""
        argv = list(call.argv)
        # The index was added to the arguments, as any item is. sbatch does not do that, so undo it.
        if uses_sbatch_array:
            argv = [*program.interpreter, *program.words]
        if batch.directory != ".":
            argv[len(program.interpreter)] = f"./{os.path.relpath(program.file, batch.directory)}"
        return call._replace(argv=argv, slurm=batch)

    named_paths = [_as_input(path, array) for path in named_paths]
    return command._replace(
        adjust=adjust, named=named_paths, sent=sent_descriptions, logs=_logs(batch)
    )


def _with_array(
    command: Command, directives: Directives, array: str | None, options: OptionValues
) -> tuple[Command, str | None]:
    """Turn `#SBATCH --array` into items, unless the command line has listed some."""
    sbatch_values = directives.values
    if command.items is None and "array" in sbatch_values:
        array, limit = items.split_limit(sbatch_values["array"])
        indexes = items.array_indexes(array)
        # `squeue` and `sacct` list the single runs of such an array.
        if len(indexes) <= ARRAY_RUNS_MAX and len(sbatch_values["array"]) <= ARRAY_CHARS_MAX:
            options["array"] = sbatch_values["array"]
        command = command._replace(items=[(str(index),) for index in indexes], limit=limit)
    elif "array" in sbatch_values and array is None:
        directives.ignored.append(f"--array={sbatch_values['array']}")
    return command, array


def _with_resources(
    command: Command,
    directives: Directives,
    array: str | None,
    options: OptionValues,
    header: OptionValues,
    machines: list[Machine],
) -> dict[str, str]:
    """Add the job's name and resources to `options`, and return the `SLURM_*` variables."""
    sbatch_values = directives.values
    # `sbatch_values` is keyed by sbatch's options, and `slurm_values` by the names of
    # environment variables without "SLURM_". `header | options` is what overrides the lines.
    if "job-name" in sbatch_values and "name" not in header:
        options.setdefault("name", sbatch_values["job-name"])
    resource_options, slurm_values = resources.request(directives, header | options, machines)
    options |= {
        key: value for key, value in resource_options.items() if key not in header | options
    }
    slurm_values |= FIXED | _array_variables(array)
    slurm_values |= {
        "JOB_NAME": options.get("name") or command.name,
        "SUBMIT_HOST": os.uname().nodename,
    }
    slurm_values["JOB_USER"] = str(os.getuid())
    # In a container, the user may have no name.
    with contextlib.suppress(KeyError, OSError):
        slurm_values["JOB_USER"] = getpass.getuser()
    variables = {
        f"SLURM_{key}": str(value) for key, value in slurm_values.items() if value is not None
    }
    if exported := formats.exported(sbatch_values.get("export", "")):
        options["env"] = exported | options.get("env", {})
    # An `--export` without ALL says that the script is meant to lack all other variables.
    if not formats.has_all(sbatch_values.get("export", "ALL")):
        options["inherits-variables"] = False
    return variables


def _logs(batch: Batch) -> str:
    """Return a regular expression for the script's log paths, for any job id, index or node."""
    # Fill in the names with markers, which survive `re.escape`, and then turn those into patterns.
    # Here `INDEX` stands for any number. "slurm-%j.out" thus matches slurm-17.out.
    varying = {"SLURM_JOB_ID": INDEX, "SLURM_ARRAY_TASK_ID": INDEX, "SLURMD_NODENAME": UNKNOWN}
    names = (
        formats.file_name(each, batch.variables | varying) for each in (batch.output, batch.error)
    )
    paths = "|".join(
        re.escape(os.path.abspath(os.path.join(batch.directory, name))) for name in names if name
    )
    # A symbol with a width, such as %4a, has put zeros before its number.
    return re.sub(f"0*{INDEX}", "[0-9]+", paths).replace(UNKNOWN, "[^/]+")


def _as_input(path: str, array: str | None) -> str:
    """Replace the markers in a path that the script may read, for `Command.named`.

    - `in/<INDEX>.csv` becomes `in/{}.csv`, where `{}` stands for the item. Each command then
      fetches just its own file. The path must lie in the working folder, and vary in no other way.
    - Other paths with the index, and those like `case_<UNKNOWN>`, get `*` for each marker.
    - All other paths stay as they are.
    """
    if array and not re.search(f"[{UNKNOWN}*?[]", path) and inputs.is_inside(path):
        return path.replace(INDEX, "{}")
    is_pattern = INDEX in path or NUMBERED_FOLDER.fullmatch(path)
    return re.sub(f"[{UNKNOWN}{INDEX}]+", "*", path) if is_pattern else path


def _array_variables(array: str | None) -> dict[str, int]:
    """Return the variables that describe an array such as "1-9:2", without "SLURM_"."""
    if array is None:
        return {}
    indexes = items.array_indexes(array)
    step = re.search(":([0-9]+)", array)
    return {
        "ARRAY_TASK_COUNT": len(indexes),
        "ARRAY_TASK_MIN": min(indexes),
        "ARRAY_TASK_MAX": max(indexes),
        "ARRAY_TASK_STEP": int(step[1]) if step else 1,
    }


def _with_files(
    batch: Batch, directives: Directives, is_array: bool, in_place: bool, waits: bool
) -> Batch:
    """Return `batch` with the script's folder and files. Raises PackError.

    A job normally runs in a copy of the working folder, so they must lie below that folder. With
    `in_place`, it runs on a file system that the machines share, and they may lie anywhere.
    """
    directory = os.path.relpath(os.path.realpath(directives.values.get("chdir", ".")))
    if in_place and directory.startswith(".."):
        directory = os.path.abspath(directory)
    elif not inputs.is_inside(directory):
        directives.refuse(
            "chdir", "leads out of this folder", "submit the script from there, or remove the line"
        )
    if not (waits or in_place or os.path.isdir(directory)):
        directives.refuse("chdir", "names no folder", "correct its name, or create the folder")
    # Start from Slurm's defaults, in which %A is the array's id, %a the index and %j the job's id.
    paths = {"output": "slurm-%A_%a.out" if is_array else "slurm-%j.out", "error": "", "input": ""}
    for name in [name for name in paths if name in directives.values]:
        pattern = directives.values[name]
        path = os.path.join(directory, pattern)
        if pattern.lower() == "none" or pattern.startswith("/dev/"):
            paths[name] = os.devnull
        elif pattern.endswith("/") or os.path.isdir(path):
            directives.refuse(name, "names a folder", "add a file's name")
        elif name == "input" and "%" not in pattern and not (waits or os.path.exists(path)):
            directives.refuse(name, "names no such file", "correct its name")
        elif in_place:
            paths[name] = pattern
        elif inputs.is_inside(path):
            paths[name] = os.path.relpath(os.path.realpath(path), directory)
        else:
            directives.refuse(
                name,
                "lies outside this folder",
                f"write #SBATCH --{name}={os.path.basename(path)}, "
                "or add --in-place if the machines share both folders",
            )
    # An empty `error` sends stderr to the same file as stdout.
    error = "" if paths["error"] == paths["output"] else paths["error"]
    # The value of `--open-mode` is already parsed, and is True for "append".
    appends = directives.values.get("open-mode", False)
    return Batch(batch.variables, directory, paths["output"], error, paths["input"], appends)
