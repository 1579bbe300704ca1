"""Defines the plan of a batch job, which lists every command with its input files.

The plan is a file with one line of JSON for the `Settings` and the `Pace`, and then one for each
`Call`. JSON's escapes preserve file names that are not valid UTF-8.

The plan, the commands' stdin and the files of single commands are input files of the job. Their
names in the job's manifest begin with "@/", which means that they have no place in the job's
folder. A machine therefore fetches one only when a process asks for it by name.
"""

from __future__ import annotations

import json
import os
import re
from collections.abc import Iterable, Sequence
from typing import Any, Final, NamedTuple

from grid.ipc.patterns import COMMAND_FILES, SLURM_SCRIPTS, manifest_name

PLAN: Final = "@/plan"
STDIN: Final = "@/stdin"
RECIPE: Final = "@/recipe"
"""A job with dependencies may have this file, from which it builds its final plan when it starts.

See `grid.packing.commands.late`.
"""
SCRIPTS: Final = SLURM_SCRIPTS
"""With `--in-place`, an argument with this prefix names the submitted copy of a Slurm script.

The task replaces such an argument with the local path of that copy.
"""
JOB_PYTHON: Final = ""
"""As the first word of a command, this stands for the job's own Python interpreter."""
REQUEUES_MAX: Final = 1_000
"""The most restarts of one command by `scontrol requeue`. Each gets the whole time limit."""
NOTICE_FIELD: Final = 6
"""The position of `notice` among the fields of a `Batch`."""


class Settings(NamedTuple):
    """The facts that are the same for all commands of a job."""

    has_items: bool
    """True if the command runs once for each item, and False if the job is a single command."""
    has_stdin: bool
    retries: int
    timeout_s: float
    """The time limit of one attempt, or 0 if there is none."""


class Pace(NamedTuple):
    """The settings of `--jobs` and `--fail-fast`. The job's script applies them, not the leader."""

    limit: int = 0
    """At most this many commands run at once. 0 means that there is no limit."""
    fails_fast: bool = False
    """True if the first command that fails stops all others."""


class Notice(NamedTuple):
    """A signal that announces the time limit, as sbatch's `--signal` asks for."""

    name: str
    """A name such as "USR1", whose number depends on the machine, or else a number."""
    ahead_s: float
    is_for_script: bool
    """True if only the command's own process gets the signal, and False if only its steps do."""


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
    notice: Sequence[Any] = ()
    """If the script has `--signal` and a time limit, the fields of a `Notice`. They say
    which signal to send, and how long before the limit.
    """


class Call(NamedTuple):
    """One command. Paths are relative to the working folder."""

    item: str
    """The value for which the command runs, such as a file's name or an index of a Slurm array."""
    argv: list[str]
    files: dict[str, int]
    """Maps the path of each file that only this command gets to the file's permissions."""
    folders: list[str]
    """The folders that must exist when the command starts."""
    slurm: Sequence[Any] = ()
    """The fields of a `Batch`, if the command is to run as it would under Slurm."""

    @property
    def has_notice(self) -> bool:
        """True if the command gets a signal before its time limit."""
        return any(self.slurm[NOTICE_FIELD:])

    def named(self, folder: str) -> set[str]:
        """Interpret each word of the command as a path, and return those relative to `folder`."""
        return {os.path.relpath(os.path.join(folder, word), folder) for word in _words(self.argv)}

    @property
    def shown(self) -> list[str]:
        """The words by which users see the command.

        The runs of a Slurm array may all have the same arguments, so their index comes first.
        """
        words = [self.argv[0] or "python", *self.argv[1:]]
        # `slurm[0]` is `Batch.variables`.
        is_array = self.slurm and "SLURM_ARRAY_TASK_COUNT" in self.slurm[0]
        return [f"SLURM_ARRAY_TASK_ID={int(self.item)}", *words] if is_array else words


def first_line(settings: Settings, pace: Pace) -> str:
    """Return the first line of a plan."""
    fields = settings + pace if any(pace) else settings
    return json.dumps(fields) + "\n"


def read_first_line(line: str) -> tuple[Settings, Pace]:
    """Parse the first line of a plan."""
    fields = json.loads(line)
    count = len(Settings._fields)
    return Settings(*fields[:count]), Pace(*fields[count:])


def read_call(line: str) -> Call:
    """Parse any other line of a plan."""
    return Call(*json.loads(line))


def line_of(call: Call) -> str:
    """Return a call's line of the plan, without the optional last fields that it doesn't use."""
    if not call.has_notice:
        call = call._replace(slurm=call.slurm[:NOTICE_FIELD])
    return json.dumps(call if call.slurm else call[:-1]) + "\n"


def runs(argv: Iterable[str], program: str) -> bool:
    """Return True if a command names `program`, even inside the script of `sh -c`."""
    return os.path.basename(program) in map(os.path.basename, _words(argv))


def _words(argv: Iterable[str]) -> Iterable[str]:
    """Return a command's arguments, and the words within them."""
    return filter(
        None,
        (word for argument in argv for word in (argument, *re.split(r"[\s;|&()<>]+", argument))),
    )


def input_name(path: str) -> str:
    """Return the name in the job's manifest for one of a call's `files`."""
    return COMMAND_FILES + manifest_name(path)
