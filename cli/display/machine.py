"""Describes one machine, for `grid status MACHINE` and `grid top`."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from cli.display import offers
from cli.display.jobs import job_label, owner_of
from cli.display.offers import device_facts
from cli.display.overview import full_status, is_away
from cli.display.text import CELL_CHARS_MAX, Lines, one_line, short
from grid.ipc.answers.jobs import JobRow
from grid.ipc.answers.machines import Machine
from grid.ipc.answers.watching import MachineLoad
from grid.ipc.phrases import format_size, plural

DISK_KINDS = {
    "job_files": "results, inputs and checkpoints",
    "job_logs": "logs of jobs",
    "grid_files": "grid://",
    "running_jobs": "working folders",
    "environments": "environments (grid clean removes unused ones)",
    "job_caches": "jobs' ~/.cache (grid clean removes unused ones)",
    "command_caches": "peergrid's own caches",
}


def machine_lines(
    machine: Machine,
    jobs: Sequence[JobRow],
    load: MachineLoad | None,
    disk: Mapping[str, int] | None = None,
) -> Lines:
    """Return a heading, and an unwrapped line for each fact that is known about the machine.

    `disk` has the bytes that the peer's folders hold, by the keys of `DISK_KINDS`.
    """
    names = {job.id: f"{job_label(job)} ({short(job.id)})" for job in jobs}
    offered = offers.columns([machine], models=True, chars_max=CELL_CHARS_MAX)
    slots = machine.slots
    facts = {
        "note": full_status(machine, jobs),
        "owner": owner_of(machine),
        "role": machine.role,
        "address": machine.address,
        "version": machine.version,
        "slots": f"{slots.busy} busy, {slots.total} offered" if slots.total or slots.busy else "",
        **{title: cell for title, (cell,) in offered.items()},
        **device_facts(machine),
    }
    memory = [f"{format_size(machine.memory_bytes)} offered"] if machine.memory_bytes else []
    if load:
        memory.append(f"{format_size(load.memory_used)} of {format_size(load.memory_total)} in use")
        facts["load"] = f"{load.cpu:.0%}"
        if load.grid_cpu is not None:
            facts["load"] += f" in all, {load.grid_cpu:.0%} from the grid"
        if load.disk_free is not None:
            facts["disk"] = f"{format_size(load.disk_free)} free"
        facts["traffic"] = (
            f"{format_size(load.sent_bytes_per_s)}/s sent, "
            f"{format_size(load.received_bytes_per_s)}/s received"
        )
    facts["memory"] = ", ".join(memory)
    rows = [*facts.items()]
    for kind, name in DISK_KINDS.items():
        if size := disk and disk.get(kind):
            rows.append(("holds", f"{format_size(size)} of {name}"))
    runs = load.runs if load else {}
    for job, count in runs.items():
        rows.append(("runs", f"{names.get(job, short(job))} on {plural(count, 'slot')}"))
    # The arguments of a job that the machine also runs are not repeated.
    names |= {job.id: f"{job.name} ({short(job.id)})" for job in jobs if job.id in runs}
    rows.append(("leads", ", ".join(names.get(job, short(job)) for job in machine.leads)))
    state = "away" if is_away(machine) else machine.state
    return [
        [(one_line(f"{machine.name} ({short(machine.id)}) is {state}"), "bold")],
        *([(f"{title:<9}", "dim"), (one_line(text), "")] for title, text in rows if text),
    ]
