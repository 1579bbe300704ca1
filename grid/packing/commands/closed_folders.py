"""Refuses a command that could silently miss a file in a closed folder.

A job has no placeholders in a *closed* folder, which is the home folder or one with too many
entries. Python's lookups there are guarded, but any other program would find a file absent. That
is harmless for an installed program such as gzip, which opens what its arguments name. The user's
own code may compute names, so the user must first send such a folder, or agree to do without it.
"""

from __future__ import annotations

import os
import re
from collections.abc import Container, Iterable
from itertools import filterfalse
from typing import Final

from grid.ipc import phrases
from grid.packing import credentials, unsent
from grid.packing.commands import programs, shells
from grid.packing.commands.command import Command
from grid.packing.commands.placeholders import paths_in
from grid.packing.terms import JobOptions, UnsentError
from grid.packing.without import REST, Without

INTERPRETERS: Final = re.compile(
    r"R|Rscript|perl|ruby|julia|node|deno|bun|lua|php|java|tclsh|octave(-cli)?|matlab|gnuplot"
    r"|stata(-\w+)?|g?make|ninja|just|snakemake|nextflow|cargo|go|npm"
)
"""Matches the installed programs whose purpose is to run the user's code, apart from shells."""
EXPANDS: Final = re.compile(r"\$[\w{(]|`")
"""Matches shell code that may compute a name."""


def runs_own_code(command: Command, sent: Container[str]) -> bool:
    """Return whether a command runs code of the user's that isn't Python.

    `sent` has the absolute paths of the job's files. Code on the command line counts only if it may
    compute a name, because the files that it names literally are sent.
    """
    program = command.program
    if program.file:
        return not program.is_python
    lines = [*shells.scripts(program.words)]
    if command.lines_file:
        lines += [line for (line,) in command.items or ()]
    code = "\n".join(lines)
    # A shell that is given no code runs a script.
    if not lines and any(map(programs.SHELL.fullmatch, map(os.path.basename, program.words))):
        return True
    words = dict.fromkeys([*program.words, *paths_in(code)])
    return bool(EXPANDS.search(code)) or any(_is_code(word, sent) for word in words)


def _is_code(word: str, sent: Container[str]) -> bool:
    if os.path.abspath(word) not in sent:
        return bool(INTERPRETERS.fullmatch(os.path.basename(word)))
    is_program = programs.is_marked(word) and not programs.is_python_script(word)
    return is_program or word.endswith((".awk", ".sed"))


def refusal(command: Command, scan: unsent.Scan, options: JobOptions) -> UnsentError | None:
    """Return the error for a command that needs an answer about closed folders, if it does."""
    is_meant = Without(options).covers
    # The user of a shell sees what it lacks.
    folders = [] if command.is_shell else scan.closed
    # A link that leads back to the project, or to keys, is no reason to stop every job.
    folders = [each for each in folders if not os.path.islink(each) or unsent.may_follow(each)]
    folders = [each for each in folders if not is_meant(os.path.join(each, REST))]
    if not folders or not runs_own_code(command, scan.sent):
        return None
    # `--without FOLDER` would also withhold what the job is sent from there.
    meant = {each: each if scan.lacks(each) else os.path.join(each, REST) for each in folders}
    sendable = [*filterfalse(credentials.objection, folders)]
    remedy = _options("--file", sendable) or "--file for each file that it needs"
    return UnsentError(
        f"{command.name} may look for files in {phrases.series(folders, 5)}, and would take the "
        "unsent ones for absent, since a job gets no list of a home folder or of a very large one",
        f"add {remedy}. To do without the rest, add {_options('--without', meant.values())}",
        meant,
    )


def _options(option: str, paths: Iterable[str]) -> str:
    # Three bare dots would read as an omission.
    names = (f"./{name}" if name == REST else name for name in map(os.path.relpath, paths))
    return " ".join(phrases.command(option, name) for name in names)
