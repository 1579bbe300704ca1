"""Tells the user why a restarted script could not use some of its recorded results.

After a change of leader, the script runs again, and each call that is in the job's log (the record)
gets its earlier result. A script that passes `time.time()` to its tasks makes different calls the
second time, so those tasks run again. The `Replayer` notes here which value or file differed first,
and shows the notice when the script ends.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Final

from grid.ipc.phrases import plural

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
    """Maps a recorded function's name to the checksums of its dependencies, by their names."""
    lacks_arguments: bool = False
    """True if recorded arguments were needed for a comparison, but no machine had them."""
    _value: str = field(default="", init=False)
    _file: str = field(default="", init=False)
    _outdated: int = field(default=0, init=False)

    def unmatched(self, function: str, parts: dict[str, int]) -> None:
        """Note a stage that matches no recorded one. `parts` has its function's new checksums."""
        recorded_parts = self.first_parts.get(function)
        if recorded_parts is not None and parts:
            differing = (
                name
                for name in {**parts, **recorded_parts}
                if parts.get(name) != recorded_parts.get(name)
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
        # Without their recorded arguments, the unused results may well be those of the same calls.
        if self.lacks_arguments:
            unused = 0
        if not (count := unused + self._outdated):
            return ""
        text = (
            "the script made different calls when it was restarted after the loss of its leader: "
            f"{plural(count, 'result')} from the earlier run could not be used"
        )
        if unused and self._value:
            return f"{text}, because {self._value} differs. {_FOR_VALUES}"
        if self._file:
            return f"{text}, because {self._file} differs. {_FOR_FILES}"
        return f"{text}. To keep the results next time, make the same calls in each run"
