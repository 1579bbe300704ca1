"""Tells the user, before a job is sent, what its script expects but will not get.

Each check raises PackError, or appends its findings to `notes`, which `grid submit` shows.

A `FileCollector` has searched the strings in the script's source for the names of files. Its list
`hidden` has those with a leading dot. `inputs` has the paths of the files that will be sent.
"""

from __future__ import annotations

import os
import re
from collections.abc import Container, Iterable
from pathlib import Path

from grid.ipc.errors import PackError
from grid.ipc.phrases import command, warning_note
from grid.packing import variables
from grid.packing.auto_files import FileCollector
from grid.packing.terms import JobOptions, Notes
from grid.packing.without import Without

PARSERS = re.compile(
    r"\bparse_args"
    r"|\b(?:import|from)\b.*\b(?:click|typer|fire|docopt|getopt|absl|hydra|tyro|cyclopts)\b"
)
"""Matches source code that uses an argument parser, which rejects unknown options by itself."""
DOTENV_ENTRY = re.compile(
    r"""(?m)^[ \t]*(?:export +)?([\w.-]+)[ \t]*=[ \t]*(?:"(?:\\.|[^"\\])*"|'[^']*')?"""
)
"""Matches an entry of a `.env` file, whose quoted value may span lines. The group is its name."""


def is_passed_on(path: str, options: JobOptions) -> bool:
    """Return whether `path` is a `.env` file whose names are all in `--env` or `--without`."""
    return path.endswith("/.env") and os.path.isfile(path) and not _lacking(path, options)


def _lacking(dotenv: str, options: JobOptions) -> list[str]:
    """Return the names in a `.env` file that are in neither `--env` nor `--without`."""
    # The job couldn't read an unreadable file at home either.
    text = Path(dotenv).read_text("utf-8-sig", "replace") if os.access(dotenv, os.R_OK) else ""
    return [name for name in DOTENV_ENTRY.findall(text) if not variables.is_settled(name, options)]


def check_dotenv(collector: FileCollector, options: JobOptions, inputs: Container[str]) -> None:
    """Raise PackError if the job mentions a `.env`, but gets neither it nor all its variables.

    The job would otherwise silently run without its settings.
    """
    for path in collector.hidden:
        if not path.endswith("/.env") or path in inputs or Without(options).covers(path):
            continue
        if options.get("checks-variables", True) and (names := _lacking(path, options)):
            shown = command(collector.shown(path))
            raise PackError(
                f"the job reads variables from {shown}, which is not sent: it may contain secrets",
                f"export them and add {variables.repeated('--env', names)}. Or add --file {shown}, "
                f"which all members can then read, or --without {shown}",
            )


def check_misplaced(options: list[str], modules: Iterable[Path], notes: Notes) -> None:
    """Warn about options of `grid submit` that the user typed after the script's name.

    Such options are passed to the script, so `grid submit` does not apply them.

    There is no warning if the script's source mentions the option or uses an argument parser.
    """
    if options:
        code = "\n".join(
            path.read_text("utf-8", "replace") for path in modules if path.suffix in (".py", "")
        )
        unknown = [option for option in options if not re.search(f"[\"']{option}[\"'=]", code)]
        if unknown and not PARSERS.search(code):
            notes.append(
                warning_note(
                    f"{', '.join(unknown)} went to the script, not to the grid: "
                    "put the grid's options before the script's name"
                )
            )
