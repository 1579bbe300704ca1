"""Writes the line of `grid submit` that says what is sent although the user has not asked for it.

A job that opens an unsent file fails and names it, so the line needn't warn of those. A shell just
lacks them, so its line also names the first few, except any that may hold secrets:

    not sent: data/, notes.txt. If the job needs any, add --file data --file notes.txt
"""

from __future__ import annotations

import os
from collections.abc import Sequence
from itertools import filterfalse, islice
from pathlib import Path

from grid.ipc.advice import contains
from grid.ipc.phrases import format_size
from grid.packing import credentials, dotfiles, inputs, repositories, unsent
from grid.packing.terms import JobOptions, Notes


def describe(sent: Sequence[str], options: JobOptions, stdin: str) -> Notes:
    """Return the line, or no note if there is nothing to say.

    `sent` describes the files, and `stdin` is the path of the job's input or "". `--as-is` has a
    line of its own for the files.
    """
    sent = [] if "as-is" in options else sent
    if os.path.isfile(stdin) and (size := os.path.getsize(stdin)):
        sent = [*sent, f"stdin ({format_size(size)})"]
    return [f"sent with the job: {', '.join(sent)}"] if sent else []


def for_shell(scan: unsent.Scan) -> Notes:
    """Return the note on the entries of its project that a shell lacks, with folders first."""
    project = repositories.root_of(Path.cwd()) or Path.cwd()
    if inputs.holds_home(project):
        return []
    closed = (path[:-1] for path in scan.missing if path.endswith("/"))
    files = (path for path in scan.missing if not path.endswith("/"))
    paths = {*map(scan.outermost, [*files, *filter(scan.lacks, closed)])}
    relevant = [
        path
        for path in sorted(paths)
        if contains(str(project), path)
        and not dotfiles.UNREAD.search(os.path.relpath(path, project))
        and not path.endswith("/.gitignore")
    ]
    harmless = filterfalse(credentials.objection, sorted(relevant, key=os.path.isfile))
    if not (named := [*islice(harmless, dotfiles.NAMES_MAX)]):
        return []
    options = dotfiles.file_options(named) + (" and so on" if any(harmless) else "")
    return [f"not sent: {dotfiles.names_of(named)}. If the job needs any, add {options}"]
