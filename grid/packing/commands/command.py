"""Defines `Command`, which describes a job of commands as the user has typed it."""

from __future__ import annotations

import os
import shlex
from collections.abc import Callable
from typing import TYPE_CHECKING, Final, NamedTuple

if TYPE_CHECKING:
    from grid.api.commands.plan import Call
    from grid.packing.commands.programs import Program

NAME_CHARS_MAX: Final = 60
"""A job is named after its command, cut to this length."""


class Command(NamedTuple):
    """A command that runs once for each of `items`, or just once if that is None."""

    program: Program
    items: list[str] | None
    limit: int = 0
    """At most this many commands run at once in the whole grid. 0 means that there is no limit."""
    adjust: Callable[[Call], Call] | None = None
    """Changes each entry of the plan before it is written, for example to set its variables."""

    @property
    def name(self) -> str:
        """The job's default name: that of the script or program, or else the whole command."""
        words = [
            word if word.split() == [word] else shlex.quote(word) for word in self.program.words
        ]
        text = os.path.basename(self.program.file) or " ".join(" ".join(words).split())
        text = os.fsencode(text).decode(errors="replace")
        return text if len(text) <= NAME_CHARS_MAX else text[: NAME_CHARS_MAX - 1] + "…"

    @property
    def mentioned(self) -> list[str]:
        """The texts in which the user has named paths. Output files may go to these paths."""
        above = (item for item in self.items or () if item.startswith("../"))
        folders = (
            item if item.rpartition("/")[0].endswith("..") else os.path.dirname(item)
            for item in above
        )
        return [*self.program.words, *dict.fromkeys(folders)]
