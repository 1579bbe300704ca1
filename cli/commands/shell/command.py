"""Implements `grid shell`, `grid forward` and `grid ssh-config`."""

from __future__ import annotations

import importlib
import sys
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import msgspec

from cli.commands.shell import packages
from cli.commands.shell import ports as forwarding
from cli.commands.shell.visit import JobEnded, Visit
from cli.display.console import console
from cli.display.text import short
from cli.errors import DETACHED, Exit, UsageError
from cli.interrupts import termination_raises
from cli.options import JOB, job_rows, open_client, parse_task, resolve_job, show_notes
from cli.parameters import argument, option, options_of
from cli.selection import ENDED
from cli.submitting import folders
from cli.submitting.submit_options import IDLE_TIMEOUT, NEW_SHELL, TASK, ShellFlags, SubmitFlags
from grid.ipc import phrases
from grid.ipc.answers.jobs import Description
from grid.ipc.answers.status import Status
from grid.ipc.control_client import Client, ControlError
from grid.ipc.phrases import first_few
from grid.peer.home import Home, parse_duration
from grid.protocol.traits import Trait

SSH_CONFIG = """\
# Put these lines above any "Host *", because ssh takes the first value that it finds.
Host *.grid
    ProxyCommand {} '%h'
    ForwardAgent no
    ForwardX11 no
    # SSH ends in that command, on this machine. The grid's own keys identify the job's host.
    StrictHostKeyChecking no
    UserKnownHostsFile /dev/null
    LogLevel ERROR"""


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
        in_job = phrases.command("grid", "shell", jobs[0], "--", *jobs[1:])
        raise UsageError(
            f"grid shell takes one job, and {jobs[1]!r} is a second word",
            f"put -- before a command: {in_job}, "
            f"or for a new shell: {phrases.command('grid', 'shell', '--', *jobs)}",
        )
    ports = forwarding.parse(flags.port or ())
    if jobs:
        raise Exit(_enter(flags, jobs[0], command, ports))
    raise Exit(_start(flags, command, ports))


def _resolve(home: Home, client: Client, word: str, fold: Callable[[str], str] = str) -> str:
    """Return the id of the job that `word` names. A name stands for the user's only live job.

    `fold` is applied to the jobs' names before they are compared.
    """
    status = client.ask(Status, "status")
    owner = next(machine.owner for machine in status.peers if machine.id == status.me)
    rows = job_rows(client.call("jobs"))
    live = [
        row.id
        for row in rows
        if (fold(row.name), row.owner) == (word, owner) and row.state not in ENDED
    ]
    if len(live) > 1:
        raise UsageError(
            f"{len(live)} of your unfinished jobs are named {word}",
            f"name one by its id, newest first: {first_few([*map(short, live)], 5)}",
        )
    name = next((row.name for row in rows if fold(row.name) == word), word)
    return live[0] if live else resolve_job(home, client, name)


def _enter(flags: ShellFlags, job: str, command: Sequence[str], ports: forwarding.Ports) -> int:
    for spelling, (parameter, _) in options_of(shell).items():
        is_for_new = parameter.declared.settings.get("rich_help_panel") == NEW_SHELL
        if is_for_new and getattr(flags, parameter.name) != parameter.default:
            raise UsageError(
                f"{spelling} can't change a job that is running",
                f"leave out {spelling}, or leave out {job} to start a new shell",
            )
    task = parse_task(flags.task) if flags.task else None
    home, client = open_client()
    with client:
        job_id = _resolve(home, client, job)
        description = client.ask(Description, "show", job=job_id)
    is_shell = Trait.SHELLS in description.needs
    if not is_shell and flags.requirement:
        raise UsageError(
            f"--with adds packages only to a job of grid shell, and {job} is none",
            "submit the job again with --with",
        )
    if not is_shell and (flags.file or flags.output):
        raise UsageError(
            f"--file and --output are only for a job of grid shell, and {job} is none",
            "submit the job again with its edited files, or type: "
            + phrases.command("grid", "result", job, "-o", "DIR"),
        )
    if flags.output:
        folders.remember_output(home, job_id, str(flags.output))
    visit = Visit(home, job_id, task, command, syncs=is_shell and not flags.no_sync)
    if description.state not in ENDED:
        packages.restore(visit, description.reuses or "")
    if flags.requirement:
        packages.add(visit, flags.requirement)
    if flags.file:
        from cli.commands.shell import uploads

        uploads.send(visit, flags.file)
    if (flags.file or flags.requirement) and not (command or ports):
        return 0
    # An ended job would refuse the ports, before the visit could fetch its files.
    if description.state in ENDED and not description.failed_alone:
        return visit.run()
    with forwarding.forwarded(home, job_id, task, ports, is_main=is_shell and not command):
        return visit.run()


def _start(flags: ShellFlags, command: Sequence[str], ports: forwarding.Ports) -> int:
    from cli.commands.shell import new_job

    if flags.task:
        raise UsageError("--task needs a job", "write: grid shell JOB --task S:I")
    given: dict[str, Any] = msgspec.structs.asdict(flags) | {"name": flags.name or "shell"}
    shared = {name: given[name] for name in SubmitFlags.__struct_fields__ if name in given}
    submit_flags = SubmitFlags(
        Path("shell"), as_is=True, resumable=True, cache=True, detach=True, **shared
    )
    submit_flags.check()
    idle_s = (
        0.0 if flags.idle_timeout == "0" else parse_duration(flags.idle_timeout or IDLE_TIMEOUT)
    )
    home = Home.open()
    visit = Visit(home, "", is_new=True, syncs=not flags.no_sync)
    with termination_raises(), visit.cancelling_if_unused():
        on_submitted = partial(setattr, visit, "job")
        new_job.submit(home, submit_flags.job_options(), command, idle_s, on_submitted)
        # The shell takes a moment to start, and the user would otherwise wait for these later.
        for module in "cli.commands.shell.mirror", "cli.commands.shell.watch", "cli.download":
            importlib.import_module(module)
        if flags.output:
            folders.remember_output(home, visit.job, str(flags.output))
        with forwarding.forwarded(home, visit.job, None, ports, is_main=True):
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
    home, client = open_client()
    with client:
        job_id = _resolve(home, client, job)
        try:
            with termination_raises():
                stream, _ = forwarding.listen(
                    client, job_id, parse_task(task) if task else None, pairs
                )
                show_notes(stream)
        except KeyboardInterrupt:
            raise Exit(DETACHED) from None
    console.say(f"Job {short(job_id)} has ended")


def ssh_config(
    proxy: str | None = option(
        metavar="NAME.grid", help="Serve SSH on stdin and stdout. ssh runs this."
    ),
) -> None:
    """Print the lines for ~/.ssh/config with which ssh NAME.grid reaches your job NAME.

    scp, sftp, rsync, ssh -L and editors that log in over ssh then reach it too. No file is changed.
    """
    if proxy is None:
        # An editor starts ssh without the PATH and the other variables of the user's terminal.
        program = "env", f"GRID_HOME={Home.open().path}", sys.executable, "-Xpeergrid", "-Pm", "cli"
        line = phrases.command(*program, "ssh-config", "--proxy")
        console.data(SSH_CONFIG.format(line.replace("%", "%%")))
        return
    from cli.commands.shell.ssh.server import serve

    home, client = open_client()
    with client:
        # ssh gives us the name in lower case.
        job = _resolve(home, client, proxy.lower().removesuffix(".grid"), str.lower)
    try:
        # This waits for a job that is queued, and says why.
        Visit(home, job).enter()[0].close()
    except JobEnded:
        id_ = short(job)
        raise ControlError("job-ended", f"job {id_} has ended", f"see: grid status {id_}") from None
    serve(home, job)
