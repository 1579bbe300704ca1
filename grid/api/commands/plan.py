"""Defines the plan of a job of commands, which lists every command with its input files.

The plan is a file with one line of JSON for the `Settings`, and then one for each `Call`. JSON's
escapes preserve file names that are not valid UTF-8.

The plan, the commands' stdin and the files of single commands are input files of the job. Their
names in the job's manifest begin with "@/", which means that they have no place in the job's
folder. A machine therefore fetches one only when a process asks for it by name.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterable
from typing import Final, NamedTuple

from grid.ipc.patterns import manifest_name

PLAN: Final = "@/plan"
STDIN: Final = "@/stdin"
JOB_PYTHON: Final = ""
"""As the first word of a command, this stands for the job's own Python interpreter."""


class Settings(NamedTuple):
    """The facts that are the same for all commands of a job."""

    has_items: bool
    """True if the command runs once for each item, and False if the job is a single command."""
    has_stdin: bool
    retries: int
    timeout_s: float
    """The time limit of one attempt, or 0 if there is none."""


class Call(NamedTuple):
    """One command. Paths are relative to the working folder."""

    item: str
    argv: list[str]
    files: dict[str, int]
    """Maps the path of each file that only this command gets to the file's permissions."""
    folders: list[str]
    """The folders that must exist when the command starts."""


def runs(argv: Iterable[str], program: str) -> bool:
    """Return True if a command names `program`, even inside the script of `sh -c`."""
    words = (word for each in argv for word in (each, *re.split(r"[\s;|&()]+", each)))
    return os.path.basename(program) in map(os.path.basename, filter(None, words))


def input_name(path: str) -> str:
    """Return the name in the job's manifest for one of a call's `files`."""
    return f"@/files/{manifest_name(path)}"
