"""Tells the user, before a job is sent, what its script expects but will not get.

A check appends its findings to `notes`, which `grid submit` shows.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from pathlib import Path

from grid.ipc.phrases import warning_note
from grid.packing.terms import Notes

PARSERS = re.compile(
    r"\bparse_args"
    r"|\b(?:import|from)\b.*\b(?:click|typer|fire|docopt|getopt|absl|hydra|tyro|cyclopts)\b"
)
"""Matches source code that uses an argument parser, which rejects unknown options by itself."""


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
