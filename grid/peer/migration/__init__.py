"""Brings a home that an earlier release wrote to the format of this release.

One number, in the home's file `format`, versions everything that is stored in the home. To change
what is stored, raise `FORMAT` in `grid/peer/home.py` and add a step to `STEPS`.

Homes of formats 1 and 2 have no such file. They may even be a mixture of both, because the release
that wrote format 2 also ran on homes of format 1. A step for them has to inspect the data.

The number is written only after the steps that lead to it, so a migration that was killed runs
again at the next start. Each step must therefore keep these rules:

- It is repeatable: it finishes correctly from any state that a killed run of itself has left.
- Whatever it has written is durable by the time it returns.
- It deletes no original before the replacement is durable. It leaves data that it cannot read
  where it is, or hands it to `grid.replication.aside`.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from grid.peer.home import FORMAT, ConfigError, Home
from grid.peer.migration import format1

__all__ = ["FORMAT", "STEPS", "Progress", "Step", "migrate"]

Progress = Callable[[int, int], None]
"""Receives how many items of the current step are done, and how many there are."""
Step = Callable[[Home, Progress], None]

STEPS: Final[dict[int, list[Step]]] = {
    3: [format1.migrate],
}
"""The steps that lead to each format from the one before it, in the order in which they run."""


def migrate(home: Home, progress: Progress) -> None:
    """Bring the home to `FORMAT`, if it is older. The caller holds the home's lock.

    Raises ConfigError if the home is newer, or if the disk fails. The migration can then be
    repeated.
    """
    for number in range(home.read_format() + 1, FORMAT + 1):
        try:
            for step in STEPS[number]:
                step(home, progress)
            home.write_format(number)
        except OSError as error:
            where = f"{error.filename}: " if error.filename else ""
            raise ConfigError(
                "home-unusable",
                f"the home {home.path} can't be upgraded to format {number}: {where}{error.strerror or error}",
                "nothing is lost. Make room on the disk or correct the permissions, then: grid join",
            ) from error
