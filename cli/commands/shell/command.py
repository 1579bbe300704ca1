"""Implements `grid shell` and `grid forward`."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Final

import msgspec

from cli.commands.shell import ports as forwarding
from cli.commands.shell.visit import Visit
from cli.display.console import console
from cli.display.text import short
from cli.errors import DETACHED, Exit, UsageError
from cli.interrupts import termination_raises
from cli.options import JOB, complete_job, open_job, parse_task, requirements_option, show_notes
from cli.parameters import Flags, Repeated, argument, option, options_of
from cli.submitting.submit_options import SubmitFlags
from grid.ipc.answers.jobs import Description
from grid.ipc.units import PRIORITY_MAX
from grid.peer.home import Home, parse_duration
from grid.protocol import features

IDLE_TIMEOUT: Final = "1h"
NEW: Final = "For a new shell"
TASK: Final = option(metavar="S:I", help="Choose task I of stage S (see: grid tasks).")
_new = partial(option, rich_help_panel=NEW)


class ShellFlags(Flags, frozen=True):
    """The command line of `grid shell`. A field that `SubmitFlags` has too means the same."""

    words: Repeated = argument(
        metavar="[JOB] [-- COMMAND]",
        help="The running job to enter, and a command to run in place of bash.",
        autocompletion=complete_job,
    )
    task: str | None = TASK
    port: Repeated = option(
        metavar="[LOCAL:]PORT",
        help="Forward this port meanwhile, as grid forward does. Repeatable.",
    )
    file: Repeated = option(
        metavar="PATH",
        help="Send this file, folder or pattern, also into a running shell. Repeatable.",
    )
    output: Path | None = option(metavar="DIR", help="When the shell ends, save its files in DIR.")
    gpus: str | None = _new(metavar="N", help="GPUs, or a part of one, e.g. 0.5.")
    gpu_memory: str | None = _new(
        metavar="SIZE", help="Memory that must be free on each GPU, e.g. 20G. Implies --gpus 1."
    )
    cpus: int | None = _new(metavar="N", min=1, max=4096, help="CPU cores (default 1).")
    memory: str | None = _new(metavar="SIZE", help="Memory, e.g. 4G.")
    tag: Repeated = _new(metavar="T", help="Use only a machine with this tag. Repeatable.")
    requirement: Repeated = _new(
        "--with", metavar="REQUIREMENT", help="Install this package. Repeatable."
    )
    requirements: Repeated = requirements_option(NEW)
    env: Repeated = _new(metavar="NAME[=VALUE]", help="Set an environment variable. Repeatable.")
    network: bool = _new(help="Give it network access, on a machine that allows this.")
    in_place: bool = _new(help="Work in this folder itself, on a machine that shares it.")
    name: str | None = _new(metavar="NAME", help="The job's name (default: shell).")
    idle_timeout: str | None = _new(
        metavar="TIME",
        help=f"End it when it has been unused for this long (default {IDLE_TIMEOUT}, 0: never).",
    )
    timeout: str | None = _new(metavar="TIME", help="End it after this long, e.g. 8h.")
    grace: str | None = _new(metavar="TIME", help="Give its programs this long to save at a stop.")
    priority: int | None = _new(
        metavar="N",
        min=-PRIORITY_MAX,
        max=PRIORITY_MAX,
        help="Put it before your jobs with a lower priority (default 0).",
    )


def shell(flags: ShellFlags, line: Sequence[str]) -> None:
    """Open a shell on a free machine, or in a running job.

    Without JOB, this queues a new job with your project and its packages: grid shell --gpus 1

    It goes on if you close the laptop, or type ~. after Enter. To return: grid shell JOB

    To run one command in a job: grid shell train.py -- nvidia-smi
    """
    words = flags.words or []
    command = line[line.index("--") + 1 :] if "--" in line else []
    jobs = words[: len(words) - len(command)]
    if len(jobs) > 1:
        raise UsageError(
            f"grid shell takes one job, and {jobs[1]!r} is a second word",
            f"put -- before a command, as in: grid shell [JOB] -- {' '.join(jobs)}",
        )
    ports = forwarding.parse(flags.port or ())
    if jobs:
        raise Exit(_enter(flags, jobs[0], command, ports))
    raise Exit(_start(flags, command, ports))


def _enter(flags: ShellFlags, job: str, command: Sequence[str], ports: forwarding.Ports) -> int:
    for spelling, (parameter, _) in options_of(shell).items():
        is_for_new = parameter.declared.settings.get("rich_help_panel") == NEW
        if is_for_new and getattr(flags, parameter.name) != parameter.default:
            raise UsageError(
                f"{spelling} can't change a job that is running",
                f"leave out {spelling}, or leave out {job} to start a new shell",
            )
    task = parse_task(flags.task) if flags.task else None
    with open_job(job) as (home, client, job_id):
        if flags.file and features.SHELLS not in client.ask(Description, "show", job=job_id).needs:
            raise UsageError(
                f"--file sends files only into a job of grid shell, and {job} is none",
                "submit the job again with its edited files",
            )
    visit = Visit(home, job_id, task, command, output=flags.output)
    if flags.file:
        from cli.commands.shell import uploads

        uploads.send(visit, flags.file)
        if not (command or ports):
            return 0
    with forwarding.forwarded(home, job_id, task, ports):
        return visit.run()


def _start(flags: ShellFlags, command: Sequence[str], ports: forwarding.Ports) -> int:
    from cli.commands.shell import new_job

    if flags.task:
        raise UsageError("--task needs a job", "write: grid shell JOB --task S:I")
    given = msgspec.structs.asdict(flags) | {"name": flags.name or "shell"}
    shared = {name: given[name] for name in SubmitFlags.__struct_fields__ if name in given}
    submit_flags = SubmitFlags(Path("shell"), as_is=True, resumable=True, detach=True, **shared)
    submit_flags.check()
    idle_s = (
        0.0 if flags.idle_timeout == "0" else parse_duration(flags.idle_timeout or IDLE_TIMEOUT)
    )
    home = Home.open()
    visit = Visit(home, "", is_new=True, output=flags.output)
    with termination_raises(), visit.cancelling_if_unused():
        on_submitted = partial(setattr, visit, "job")
        new_job.submit(home, submit_flags.job_options(), command, idle_s, on_submitted)
        with forwarding.forwarded(home, visit.job, None, ports):
            return visit.run()


def forward(
    job: str = JOB,
    ports: list[str] = argument(
        metavar="[LOCAL:]PORT",
        help="A port on the job's localhost, and the one to use here if that differs (0: any).",
    ),
    task: str | None = TASK,
) -> None:
    """Make a server in a running job, such as TensorBoard, reachable on this machine's localhost.

    This lasts until Ctrl-C or the job's end, and follows the job if it moves.
    """
    pairs = forwarding.parse(ports)
    with open_job(job) as (_, client, job_id):
        try:
            with termination_raises():
                stream = forwarding.listen(
                    client, job_id, parse_task(task) if task else None, pairs
                )
                show_notes(stream)
        except KeyboardInterrupt:
            raise Exit(DETACHED) from None
    console.say(f"Job {short(job_id)} has ended")
