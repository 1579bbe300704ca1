"""Defines `Command`, which describes a batch job as the user has typed it.

A batch job runs a program once, or once for each item, like a Slurm job array. An item is a row of
values from an option such as `--each` or `--array`. For example, `--array 1-3 fit.py {}` has the
program `fit.py {}` and three items of one value each, which replace the *placeholder* `{}`.

The fields `adjust`, `sent` and `logs` are set only for a Slurm script (see `slurm/`).
"""

from __future__ import annotations

import json
import os
import shlex
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Final, NamedTuple

if TYPE_CHECKING:
    from grid.api.commands.plan import Call
    from grid.packing.commands.items import Items, Row
    from grid.packing.commands.programs import Program
    from grid.packing.commands.sources import Source

NAME_CHARS_MAX: Final = 60
"""A job is named after its command, cut to this length."""


class Command(NamedTuple):
    """A command that runs once for each of `items`, or just once if that is None."""

    program: Program
    items: list[Row] | None
    limit: int = 0
    """At most this many commands run at once in the whole grid. 0 means that there is no limit."""
    adjust: Callable[[Call], Call] | None = None
    """This function adds a Slurm script's settings to each of the job's commands."""
    named: Sequence[str] = ()
    """Further paths and patterns that the script may read. A path with a placeholder names a
    different file for each item.
    """
    fails_fast: bool = False
    """True if the first command that fails stops all others."""
    headings: Row | None = None
    """The names of the items' columns, or None if `{1}` and `{name}` are ordinary text."""
    lines_file: str = ""
    """This names the file of `--commands`, if there is one. Each item is then a shell command."""
    sent: Sequence[str] = ()
    """Labels for the input files that a Slurm script sends without `--file`, to tell the user."""
    logs: str = ""
    """A regular expression for the absolute paths of a Slurm script's logs, from any run. They are
    not reported as files that the job lacks.
    """
    sources: Sequence[tuple[Source, Items]] = ()
    """Each option that supplies items, such as one `--each`, paired with its own items."""
    is_shell: bool = False
    """True for the command of `grid shell`."""

    @property
    def name(self) -> str:
        """The job's default name: that of the script or program, or else the whole command."""
        # Quote only the words that are empty or contain white space.
        words = [
            word if word.split() == [word] else shlex.quote(word) for word in self.program.words
        ]
        file = self.lines_file or self.program.file
        text = os.path.basename(file) or " ".join(" ".join(words).split())
        # A file's name may have bytes that aren't UTF-8.
        text = os.fsencode(text).decode(errors="replace")
        return text if len(text) <= NAME_CHARS_MAX else text[: NAME_CHARS_MAX - 1] + "…"

    @property
    def program_name(self) -> str:
        """The name by which `--keep-results-of` knows the program."""
        return os.path.basename(self.program.words[0])

    @property
    def mentioned(self) -> list[str]:
        """The words and items in which the user has named paths. Output files may be saved at these
        paths, even above the working folder.
        """
        values = [value for row in self.items or () for value in row if "../" in value]
        # With `--commands`, each item is a whole shell line, and has no folder to be reduced to.
        if self.lines_file:
            return values
        outside_paths = (value for value in values if value.startswith("../"))
        # An item such as `../data/a.csv` stands for its folder. `../a.csv` stands only for itself,
        # because its folder is an ancestor of the working folder.
        folders = (
            item if item.rpartition("/")[0].endswith("..") else os.path.dirname(item)
            for item in outside_paths
        )
        return [*self.program.words, *dict.fromkeys(folders)]

    def label(self, row: Row) -> str:
        """Return the text that stands for an item in messages, and by which `--reuse` finds it."""
        if len(row) == 1:
            return row[0]
        # Messages put the whole label in single quotes, so its values get double ones.
        values = (v if shlex.quote(v) == v else json.dumps(v, ensure_ascii=False) for v in row)
        pairs = zip(self.headings or (), values, strict=True)
        return " ".join(f"{name}={value}" if name else value for name, value in pairs)
