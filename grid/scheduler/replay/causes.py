"""Tells the user why a restarted script could not use some of its recorded results."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Final

from grid.ipc.phrases import plural

LIBRARY_CALLS: Final = "joblib_call", "limited_call"
"""The functions of `grid.data.joblib`. A library makes their arguments, as scikit-learn does with a
random id for each search, so the user can do nothing about a difference, and is not told of it.
"""
_FOR_VALUES: Final = (
    "To keep them next time, give it the same value in each run: take the time or a random number "
    "from a call, as in grid.submit(time.time).result()"
)
_FOR_FILES: Final = (
    "To keep them next time, give it the same name and content in each run, or keep tasks from "
    "opening it, listing its folder and starting programs"
)


@dataclass
class Causes:
    """The first differences that one replay has found between its run and the record."""

    first_parts: dict[str, dict[str, int]]
    """The `KeyTail.parts` of the record, by the name of their function."""
    _value: str = field(default="", init=False)
    _file: str = field(default="", init=False)
    _outdated: int = field(default=0, init=False)

    def unmatched(self, function: str, parts: dict[str, int]) -> None:
        """Note a stage that continues no recorded one. `parts` is from its `KeyTail`."""
        before = self.first_parts.get(function)
        if before is not None and parts:
            differing = (
                name for name in {**parts, **before} if parts.get(name) != before.get(name)
            )
            if name := next(differing, ""):
                self.differs(f"{name} that {function} uses")

    def differs(self, what: str) -> None:
        """Note that a value is not what it was in the earlier run."""
        self._value = self._value or what

    def outdated(self, count: int, file: str) -> None:
        """Note that `count` recorded results depend on a file that differs."""
        self._outdated += count
        self._file = self._file or file

    def line(self, unused: int) -> str:
        """Return the notice for a script that has left `unused` results unclaimed, or ""."""
        if not (count := unused + self._outdated):
            return ""
        text = (
            "the script made different calls when it was restarted after the loss of its leader: "
            f"{plural(count, 'result')} from the earlier run could not be used"
        )
        if unused and self._value:
            return f"{text}, because {self._value} differs. {_FOR_VALUES}"
        return f"{text}, because {self._file} differs. {_FOR_FILES}" if self._file else text
