"""Upgrades a peer's home (its data folder) from an earlier release's format to the current one.

`migrate` runs before the peer starts. The home's file `format` holds one version number, which
covers everything in the home. To change what is stored, raise `FORMAT` in `grid/peer/home.py` and
add a step to `STEPS`.

Homes of formats 1 and 2 have no `format` file. They may even mix both formats, because the release
that wrote format 2 also ran on homes of format 1. The step that upgrades these homes must therefore
inspect the data to tell the formats apart. That step is in `format1.py`, which uses
`format1_restart.py` and `format1_trust.py`. `durable.py` has crash-safe file operations for steps.

A format's number is written only after all steps for that format have finished, so a migration that
was killed runs again at the next start. Each step must therefore follow these rules:

- It is idempotent: it finishes correctly from any state in which it may have been killed.
- Everything that it has written is durable by the time that it returns.
- It deletes no original before the replacement is durable. Data that it can't read is left in
  place, or handed to `grid.replication.aside` for safekeeping.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from grid.peer.home import FORMAT, ConfigError, Home
from grid.peer.migration import format1

__all__ = ["FORMAT", "STEPS", "Progress", "Step", "migrate"]

Progress = Callable[[int, int], None]
"""A function that receives the number of finished items of the current step, and their total."""
Step = Callable[[Home, Progress], None]

STEPS: Final[dict[int, list[Step]]] = {
    3: [format1.migrate],
}
"""The steps that produce each format from the previous one, in the order in which they run."""


def migrate(home: Home, progress: Progress) -> None:
    """Upgrade the home to `FORMAT` if its format is older. The caller must hold the home's lock.

    Raises ConfigError if the home has a newer format, or if the disk fails. After a disk failure,
    the migration can safely be repeated.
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
                f"the home {home.path} can't be upgraded to format {number}: "
                f"{where}{error.strerror or error}",
                "nothing is lost. Make room on the disk or correct the permissions, then: grid "
                "join",
            ) from error
