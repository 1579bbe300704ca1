"""Upgrades a home in the command that the user typed, and shows how far that is.

`grid join -d` and `grid join --service` give the peer that they start a limited time to get ready.
They migrate the home before they start it, so a migration may take as long as it needs.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from pathlib import Path

from cli.display.console import console
from grid.peer.home import FORMAT, Home

PROGRESS_INTERVAL_S = 2.0
"""The time between lines of progress. A migration that is faster than this prints nothing."""


def open_migrated(path: Path | None = None, clock: Callable[[], float] = time.monotonic) -> Home:
    """Return the home, which is created or brought to the current format. Raises ConfigError."""
    home = Home.open(path, create=True)
    if home.read_format() == FORMAT:
        return home
    from grid.peer.migration import migrate

    told_s = clock()

    def progress(done: int, total: int) -> None:
        nonlocal told_s
        if clock() - told_s >= PROGRESS_INTERVAL_S:
            told_s = clock()
            console.say(
                f"Upgrading the data in {home.path}: {done:,} of {total:,}. It is safe to interrupt this."
            )

    with home.lock():
        migrate(home, progress)
    return home
