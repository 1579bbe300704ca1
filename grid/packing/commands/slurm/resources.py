"""Works out the cores, memory, GPUs and time that each run of a Slurm script gets.

A *run* is one execution of the script, such as one element of an array. It stays on one machine, so
its cores are those of all of Slurm's tasks together. As by sbatch, a request for nodes, GPUs or
memory that no machine can meet is refused, because the job would wait for ever. If the same request
is made on the command line, the job does wait for a suitable machine.

For example, `--ntasks=2 --cpus-per-task=4 --mem-per-cpu=1G` gives each run 8 cores and 8 GiB, and
variables such as SLURM_NTASKS=2, SLURM_CPUS_ON_NODE=8 and SLURM_MEM_PER_CPU=1024.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any, Final

from grid.ipc.answers.machines import Machine
from grid.ipc.phrases import format_size, plural
from grid.packing.commands.slurm.directives import Directives
from grid.packing.terms import JobOptions, OptionValues

MIB: Final = 1 << 20
MEMORY_BYTES_MIN: Final = 128 * MIB
"""The least memory that a run gets. The worker process that starts it counts against its limit."""
CPUS_MAX: Final = 4096
"""The most cores that a task of the grid may ask for."""


def request(
    lines: Directives, given: JobOptions, machines: list[Machine]
) -> tuple[OptionValues, dict[str, Any]]:
    """Return the job's options for the script's resources, and the variables that describe them.

    `lines` has the script's #SBATCH options, and collects warnings about them. `given` has the
    options of `grid submit`, which win over the script's. `machines` are those that may run the
    job. If none is known, no request is refused. The variables lack the prefix "SLURM_", and those
    that are None are not to be set. Raises PackError.
    """
    sbatch_values = lines.values
    ntasks = sbatch_values.get("ntasks") or sbatch_values.get("ntasks-per-node")
    tasks = ntasks or 1
    _check_one_node(lines, tasks)

    # Add up the GPUs, cores and memory of one run.
    gpu_option = _last_given(
        sbatch_values, "gres", "gpus", "gpus-per-node", "gpus-per-socket", "gpus-per-task"
    )
    gpu_factor = tasks if gpu_option == "gpus-per-task" else 1
    gpus = given.get("gpus", sbatch_values.get(gpu_option, 0) * gpu_factor)
    cpus_per_task = sbatch_values.get("cpus-per-task")
    cpus = max(tasks * (cpus_per_task or 1), int(gpus * sbatch_values.get("cpus-per-gpu", 0)))
    if "cpus" in given:
        cpus = given["cpus"]
        cpus_per_task = max(1, given["cpus"] // tasks)
    memory_option = _last_given(sbatch_values, "mem", "mem-per-cpu", "mem-per-gpu")
    memory_factor = {"mem-per-cpu": cpus, "mem-per-gpu": gpus}.get(memory_option, 1)
    mebibytes = int(sbatch_values.get(memory_option, 0) * memory_factor)

    mem = "--mem" if lines.is_for_sbatch else "--memory"
    waiting = "" if lines.is_for_sbatch else f"to wait for such a machine, add --gpus {gpus}; "
    # Too many cores cost only time, so they get a warning. Too many GPUs or bytes are refused.
    if gpu_machines := [machine for machine in machines if len(machine.gpus or ()) >= gpus]:
        machines = gpu_machines
    elif machines and "gpus" not in given:
        lines.refuse(
            gpu_option,
            f"asks for {plural(gpus, 'GPU')}, which no machine offers",
            f"{waiting}to run without any, add --gpus 0",
        )
    memory_sizes = [machine.memory_bytes for machine in machines if machine.memory_bytes] or [0]
    memory = max(mebibytes * MIB, MEMORY_BYTES_MIN) if mebibytes else 0
    if sbatch_values.get(memory_option) == 0:
        # This asks for all of a node's memory. The smallest machine's lets every machine take part.
        memory = min(memory_sizes)
    elif memory > max(memory_sizes) > 0 and "memory" not in given:
        lines.refuse(
            memory_option,
            f"asks for more than {format_size(max(memory_sizes))}, the most that a machine for "
            "this job offers",
            f"add {mem} {max(memory_sizes) // MIB}M, or the size that the script needs",
        )
    _warn_of_cores(lines, cpus, machines)

    # Express the result as the grid's options, and as the variables that Slurm would set. An option
    # with the value 0 is left out at the end, and so keeps its default.
    options = {"cpus": min(cpus, CPUS_MAX) if cpus > 1 else 0, "memory": memory, "gpus": gpus}
    options["task-timeout"] = float(sbatch_values.get("time", 0))
    variables = {
        **dict.fromkeys(("CPUS_ON_NODE", "JOB_CPUS_PER_NODE"), cpus),
        **dict.fromkeys(("NTASKS", "NPROCS"), ntasks),
        "TASKS_PER_NODE": tasks,
        "CPUS_PER_TASK": cpus_per_task,
        "GPUS_ON_NODE": math.ceil(gpus) or None,
    }
    exported_options = ["ntasks-per-node", "cpus-per-gpu"]
    if gpus > 0 and gpu_option != "gres":
        exported_options.append(gpu_option)
    for key in exported_options:
        variables[key.upper().replace("-", "_")] = sbatch_values.get(key)
    if "memory" in given:
        variables["MEM_PER_NODE"] = given["memory"] // MIB
    elif sbatch_values.get(memory_option):
        key = "mem-per-node" if memory_option == "mem" else memory_option
        variables[key.upper().replace("-", "_")] = sbatch_values[memory_option]
    return {key: value for key, value in options.items() if value}, variables


def _check_one_node(lines: Directives, tasks: int) -> None:
    sbatch_values = lines.values
    if sbatch_values.get("nodes", 1) > 1 or tasks > sbatch_values.get("ntasks-per-node", tasks):
        lines.refuse(
            "nodes" if sbatch_values.get("nodes", 1) > 1 else "ntasks",
            "asks for several nodes, but each run gets one machine",
            "write #SBATCH --nodes=1, and give the number of all tasks with --ntasks alone. "
            "To use more machines, divide the work with --array",
        )


def _warn_of_cores(lines: Directives, cpus: int, machines: list[Machine]) -> None:
    cores = "-c" if lines.is_for_sbatch else "--cpus"
    most_slots = max((machine.slots.total for machine in machines), default=cpus)
    if cpus > most_slots:
        # No single option is to blame, so the warning names only the script.
        lines.warn(
            "",
            f"asks for {cpus} cores, but no machine has more than {plural(most_slots, 'slot')}: "
            f"each run takes a whole machine. To tell the script so, add {cores} {most_slots}",
        )


def _last_given(asked: Mapping[str, Any], *names: str) -> str:
    """Return the last of the script's options among `names`, or "" if it has none of them."""
    return next((name for name in reversed([*asked]) if name in names), "")
