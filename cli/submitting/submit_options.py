"""Declares the arguments and options of `grid submit` and `grid shell`, and checks their values."""

from __future__ import annotations

import os
from functools import partial
from pathlib import Path

from cli.errors import UsageError
from cli.options import complete_job, parse_grace, requirements_option
from cli.parameters import Flags, Repeated, argument, option
from cli.submitting import notify
from cli.submitting.reuse import check_options
from grid.ipc.phrases import command
from grid.ipc.units import GPUS_MAX, PRIORITY_MAX, checked_gpus, too_little_memory
from grid.ipc.verification import parse_mode
from grid.packing.terms import JobOptions, OptionValues
from grid.peer.home import parse_duration, parse_size

SEED_MAX = (1 << 63) - 1
ENVIRONMENT = "What it needs"
# Each of these declares an option that the help lists under the given heading. The help begins
# with the options that have no heading, and the headings follow in the order of the fields.
_need = partial(option, rich_help_panel=ENVIRONMENT)
_limit = partial(option, rich_help_panel="Time limits and failures")
_rare = partial(option, rich_help_panel="Rarely needed")
_items = partial(
    option,
    rich_help_panel="Run a command for each item (in it: {} {.} {/} {//} {/.} {#} {1} {name})",
)
NEW_SHELL = "For a new shell"
_new = partial(option, rich_help_panel=NEW_SHELL)
IDLE_TIMEOUT = "1h"
TASK = option(metavar="S:I", help="Choose task I of stage S (see: grid tasks).")


class SubmitFlags(Flags, frozen=True):
    """The command line of `grid submit`, with the fields in the order of the help."""

    script: Path | None = argument(
        metavar="JOB.py", help="A Python script, a shell script, or a program (after --)."
    )
    arguments: Repeated = argument(metavar="ARGS", help="Arguments for the script.")
    detach: bool = option(
        "--detach", "-d", help="Return once this machine can be switched off, or say why it can't."
    )
    as_is: bool = option(
        help="Run an unchanged program: its process pools use the grid, and its project is sent."
    )
    resumable: bool = option(
        help="The program can continue from the files that it has left. Keep snapshots of them, "
        "and give the newest to its next attempt, on any machine."
    )
    name: str | None = option(metavar="NAME", help="The job's name (default: the script's).")
    notify: str | None = option(
        metavar="COMMAND",
        help="Run this shell command on this machine when the job ends. It gets a summary on "
        "stdin and in $GRID_JOB_SUMMARY.",
    )
    output: Path | None = option(
        metavar="DIR",
        help="Save the job's files in DIR, and not at the paths where the script wrote them.",
    )
    in_place: bool = option(
        help="Work in this folder itself, on the machines that share it, and send no copy."
    )
    after: Repeated = option(
        metavar="JOB",
        help="Start when this job has succeeded, with its output files. Repeatable. A pattern, "
        "such as 'fit-*', waits for all matches, and puts each one's files into NAME-ID.",
    )
    file: Repeated = _need(
        metavar="PATH",
        help="Send this file, folder or pattern with the job. Open it with grid.files(). "
        "A folder brings its dotfiles, but no pattern matches one. "
        "hf://ORG/MODEL sends a model from Hugging Face. Repeatable.",
    )
    requirement: Repeated = _need(
        "--with",
        metavar="REQUIREMENT",
        help="Install this package: a name, a wheel, a folder or a Git URL. Repeatable.",
    )
    requirements: Repeated = requirements_option(ENVIRONMENT)
    env: Repeated = _need(metavar="NAME[=VALUE]", help="Set an environment variable. Repeatable.")
    without: Repeated = _need(
        metavar="PATH|NAME",
        help="Let the job ask for this file, folder or variable of yours, and find it missing. "
        "Repeatable.",
    )
    ask_again: bool = _need(help="Forget your answers about this project's files.")
    network: bool = _need(
        help="Give the job network access. It then runs only on machines that allow this."
    )
    cache: bool = _need(help="Keep ~/.cache between your jobs on each machine, as for downloads.")
    cpus: int | None = _need(
        metavar="N",
        min=0,
        max=4096,
        help="CPU cores per task (default 1). With 0, a queued script itself holds none.",
    )
    memory: str | None = _need(metavar="SIZE", help="Memory per task, e.g. 4G.")
    gpus: str | None = _need(metavar="N", help="GPUs per task, or a part of one, e.g. 0.5.")
    gpu_memory: str | None = _need(
        metavar="SIZE", help="Memory that must be free on each GPU, e.g. 20G. Implies --gpus 1."
    )
    tag: Repeated = _need(metavar="T", help="Use only machines with this tag. Repeatable.")
    each: Repeated = _items(
        metavar="PATTERN", help="Each file that matches this quoted pattern is an item. Repeatable."
    )
    each_line: Repeated = _items(
        metavar="FILE|-", help="Each line of this file is an item (- for this command's stdin)."
    )
    each_row: Repeated = _items(
        metavar="FILE|-", help="Each row of this CSV or TSV table is an item."
    )
    each_value: Repeated = _items(
        metavar="[NAME=]A,B",
        help="Each of these values is an item. Several lists give every combination.",
    )
    array: Repeated = _items(
        metavar="NUMBERS", help="Each of these numbers is an item, e.g. 1-200 or 1,3,10-90:10."
    )
    commands: Repeated = _items(
        metavar="FILE|-", help="Run each line of this file as a shell command."
    )
    jobs: int | None = _items(
        "--jobs",
        "-j",
        metavar="N",
        min=0,
        help="Run at most N commands at once in the whole grid (0: no limit).",
    )
    fail_fast: bool = _items(help="Stop all commands when the first one fails.")
    dry_run: bool = _items(help="Print the commands, and each file that would be sent and why.")
    timeout: str | None = _limit(metavar="TIME", help="Stop the job after this long, e.g. 2h.")
    task_timeout: str | None = _limit(metavar="TIME", help="Stop a task after this long, e.g. 90s.")
    grace: str | None = _limit(
        metavar="TIME",
        help="Give a program this long to save after SIGTERM, from 30s (the default) to 10m.",
    )
    retries: int | None = _limit(
        metavar="N", min=0, max=1000, help="Retry a failed task up to N times."
    )
    reuse: str | None = _limit(
        metavar="JOB", help="Take the results of unchanged calls from this ended job of yours."
    )
    module: bool = _rare(
        "--module", "-m", help="Run the named module in place of a file, like python -m."
    )
    dependency: Repeated = _rare(
        metavar="LIST",
        help="Wait for other jobs, as with sbatch: afterok:JOB is --after, and afterany:JOB "
        "also starts if that job fails.",
    )
    stdin: str | None = _rare(
        metavar="FILE|-", help="Use this file as the script's stdin (- for this command's stdin)."
    )
    null: bool = _rare(
        "--null", "-0", help="The lines of --each-line or --commands end in NUL bytes."
    )
    header: bool = _rare(
        help="The first row of --each-row has headings, although they look like data."
    )
    no_header: bool = _rare(help="The first row of --each-row is data, and not headings.")
    local: int | None = _rare(
        metavar="N", min=1, max=64, help="Use a temporary local grid of N peers."
    )
    priority: int | None = _rare(
        metavar="N",
        min=-PRIORITY_MAX,
        max=PRIORITY_MAX,
        help="Your jobs with a higher priority get slots before your others (default 0).",
    )
    seed: int | None = _rare(
        metavar="N", help="Set the job's random seed, to make runs repeatable."
    )
    keep_results_of: Repeated = _rare(
        metavar="NAME",
        help="With --reuse: take this function's or program's finished results even if it has "
        "changed. Repeatable.",
    )
    verify: str | None = _rare(
        metavar="MODE",
        help="Have other owners' machines check the results: none, spot:P% or quorum:N.",
    )
    replicas: int | None = _rare(
        metavar="N",
        min=1,
        max=99,
        help="Keep the job on up to N machines (default 5, at most 31).",
    )
    script_on: str | None = _rare(
        metavar="here|any",
        help="Start the script on this machine, or queue it for any that has room. "
        "By default, one that queues, or that is submitted from a machine with --no-work, starts "
        "on a machine that has this one's shared folders.",
    )
    strict: bool = _rare(help="Pause the job unless most machines with a copy of it are reachable.")
    alone_after: str | None = _rare(
        metavar="TIME",
        help="If most machines with a copy of the job are unreachable, "
        "hold back its output for this long (default 2m).",
    )
    json: bool = _rare(help="With -d: print the job's id as JSON.")

    @property
    def sources(self) -> dict[str, list[str]]:
        """The options that list items and were given, with their values."""
        options = {
            "--each": self.each,
            "--each-line": self.each_line,
            "--each-row": self.each_row,
            "--each-value": self.each_value,
            "--array": self.array,
        }
        return {option: texts for option, texts in options.items() if texts}

    @property
    def has_dependencies(self) -> bool:
        """True if the command line names jobs to wait for."""
        return bool(self.after or self.dependency)

    @property
    def _inputs(self) -> list[str | None]:
        return [self.stdin, *(self.commands or ()), *(self.each_line or ()), *(self.each_row or ())]

    @property
    def reads_stdin(self) -> bool:
        """True if the job's input or its items come from this command's stdin."""
        return not {"-", "/dev/stdin", "/dev/tty"}.isdisjoint(self._inputs)

    def check(self) -> None:
        """Raise UsageError if the options don't go together, or the seed is out of range."""
        self._check_commands()
        self._check_in_place()
        if self.dependency and self.dependency[1:]:
            raise UsageError(
                "--dependency is given more than once",
                f"write: --dependency {command(','.join(self.dependency))}",
            )
        if self.seed is not None and not 0 <= self.seed <= SEED_MAX:
            raise UsageError(
                f"--seed {self.seed} is not between 0 and {SEED_MAX}", "choose a seed in that range"
            )
        if self.script_on not in (None, "here", "any"):
            raise UsageError(f"--script-on {self.script_on} is unknown", "write here or any")
        if self.script_on == "any" and self.replicas == 1:
            raise UsageError(
                "with --replicas 1 the script can't move",
                "leave out --replicas 1 or --script-on any",
            )
        if self.cpus == 0 and not (self.detach or self.script_on == "any"):
            raise UsageError(
                "--cpus 0 is only for a script that queues, because no other holds a core",
                "leave out --cpus 0, or add -d or --script-on any",
            )
        if self.json and not self.detach:
            raise UsageError(
                "--json needs --detach, because otherwise stdout carries the script's output",
                "to follow the job, run: grid logs -f --json",
            )
        if self.local is not None and self.detach:
            raise UsageError(
                "a local grid ends with this command, so --local can't be detached",
                "leave out -d or --local",
            )
        if self.resumable and (self.module or str(self.script).endswith(".ipynb")):
            raise UsageError(
                "--resumable runs a script or a command, and no module or notebook",
                "name a script. For a module, write: --resumable --as-is -- python -m NAME",
            )
        if self.resumable and self.script_on is not None:
            raise UsageError(
                "a program with --resumable runs on any machine that has room",
                "leave out --script-on. To choose a machine, add --tag machine:NAME",
            )
        if self.notify is not None:
            notify.check(self.notify)
        check_options(self.reuse, self.keep_results_of, self.local)

    def _check_in_place(self) -> None:
        if not self.in_place:
            return
        if self.output is not None:
            raise UsageError(
                "a job with --in-place writes its files itself, so there are none for --output",
                "leave out --output",
            )
        if self.reuse is not None:
            raise UsageError(
                "--reuse can't tell whether a result's files are still in the folder",
                "leave out --reuse or --in-place, or type: grid retry JOB",
            )

    def _check_commands(self) -> None:
        if self.commands is None and self.script is None:
            raise UsageError(
                "missing argument 'JOB.py'",
                "name a script or a program, or a file of shell commands with --commands FILE",
            )
        if self.commands is not None and (self.script is not None or self.sources or self.module):
            raise UsageError(
                "--commands runs the lines of its file, so it takes no script, program or items",
                "to run a program for each line, write --each-line",
            )
        if self.commands and self.commands[1:]:
            raise UsageError(
                "--commands is given more than once",
                f"write: cat {command(*self.commands)} | grid submit --commands -",
            )
        if self.null and not self.each_line and self.commands is None:
            raise UsageError("-0 needs --each-line or --commands", "write: -0 --each-line -")
        if self.gpu_memory and self.gpus is not None and not _gpus(self.gpus):
            raise UsageError(
                "--gpus 0 asks for no GPU, but --gpu-memory needs one", "write --gpus 1"
            )
        if (self.header or self.no_header) and not self.each_row:
            raise UsageError("--header and --no-header are for a table", "write: --each-row FILE")
        if self.header and self.no_header:
            raise UsageError("--header contradicts --no-header", "leave out one of them")
        if self.dry_run and self.json:
            raise UsageError("--dry-run prints commands, and no JSON", "leave out --json")
        if self._inputs.count("-") > 1:
            raise UsageError("two options can't both read stdin", "give one of them a file")

    def job_options(self) -> OptionValues:
        """Return the options that were given for the job, by their names in a script's header."""
        options = {
            "files": self.file,
            "with": self.requirement,
            "requirements": self.requirements,
            "env": environment(self.env or []),
            "without": self.without,
            "network": self.network or None,
            "timeout": parse_duration(self.timeout) if self.timeout else None,
            "task-timeout": parse_duration(self.task_timeout) if self.task_timeout else None,
            "grace": parse_grace(self.grace),
            "retries": self.retries,
            "cpus": self.cpus,
            # A Slurm script's lines may set "cpus" later. As in Slurm, they limit no threads.
            "limit-threads": self.cpus is not None or None,
            "memory": parse_size(self.memory) if self.memory else None,
            "gpus": None if self.gpus is None else _gpus(self.gpus),
            "gpu-memory": _gpu_bytes(self.gpu_memory) if self.gpu_memory else None,
            "priority": self.priority,
            "tags": self.tag,
            "replicas": self.replicas,
            "script-on": self.script_on,
            "strict": self.strict or None,
            "alone-after": parse_duration(self.alone_after) if self.alone_after else None,
            "seed": self.seed,
            "verify": _verify_mode(self.verify),
            "name": self.name,
            "in-place": self.in_place or None,
            "as-is": self.as_is or None,
            "resumable": self.resumable or None,
            "cache": self.cache or None,
            "dry-run": self.dry_run or None,
        }
        return {key: value for key, value in options.items() if value is not None}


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
    requirement: Repeated = option(
        "--with",
        metavar="REQUIREMENT",
        help="Install this package, also into a running shell. Repeatable.",
    )
    no_sync: bool = option(help="Don't send the edits that you make here into the shell.")
    output: Path | None = option(metavar="DIR", help="When the shell ends, save its files in DIR.")
    gpus: str | None = _new(metavar="N", help="GPUs, or a part of one, e.g. 0.5.")
    gpu_memory: str | None = _new(
        metavar="SIZE", help="Memory that must be free on each GPU, e.g. 20G. Implies --gpus 1."
    )
    cpus: int | None = _new(metavar="N", min=1, max=4096, help="CPU cores (default 1).")
    memory: str | None = _new(metavar="SIZE", help="Memory, e.g. 4G.")
    tag: Repeated = _new(metavar="T", help="Use only a machine with this tag. Repeatable.")
    requirements: Repeated = requirements_option(NEW_SHELL)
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


def check_local(options: JobOptions) -> None:
    """Raise UsageError if a local grid would have too few GPUs for the job's `--gpus`."""
    if not (job_gpus := options.get("gpus", int("gpu-memory" in options))):
        return
    from grid.worker.gpu_devices import available

    if job_gpus > (local_gpus := len(available() or ())):
        raise UsageError(
            f"the job has --gpus {job_gpus:g}, but a local grid finds {local_gpus} here",
            "submit it on a grid that has GPUs, or with --gpus 0",
        )


def _verify_mode(text: str | None) -> str | None:
    """Return `text` unchanged if it is a valid value of `--verify`, or raise UsageError."""
    try:
        parse_mode(text or "")
    except ValueError as error:
        raise UsageError(
            f"--verify {error}", "for example: --verify spot:10% or --verify quorum:2"
        ) from None
    return text


def _gpus(text: str) -> float:
    try:
        return checked_gpus(float(text))
    except ValueError:
        raise UsageError(
            f"--gpus {text!r} is not a number of GPUs for each task",
            f"give a whole number from 0 to {GPUS_MAX}, or a part of one GPU, such as --gpus 0.5",
        ) from None


def _gpu_bytes(text: str) -> int:
    size = parse_size(text)
    if problem := too_little_memory(size, "--gpu-memory"):
        raise UsageError(problem, "for example: --gpu-memory 20G")
    return size


def environment(words: list[str]) -> dict[str, str] | None:
    """Return the variables that the values of `--env` set. Raises UsageError."""
    variables = {}
    for word in words:
        name, equals, value = word.partition("=")
        if not name or not name.isprintable() or " " in name:
            raise UsageError(
                f"{word!r} is not a valid environment variable name",
                "write --env NAME or --env NAME=VALUE",
            )
        # bash exports a function in a variable with this name.
        if not equals and name not in os.environ and f"BASH_FUNC_{name}%%" in os.environ:
            name = f"BASH_FUNC_{name}%%"
        if not equals and name not in os.environ:
            raise UsageError(
                f"the environment variable {name} is not set here",
                f"write --env {command(name)}=VALUE",
            )
        variables[name] = value if equals else os.environ[name]
    return variables or None
