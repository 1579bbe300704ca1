"""Upgrades the home (the peer's data folder) to the current format, and shows the progress.

`grid join -d` and `grid join --service` start a peer and wait only a limited time for it to become
ready. A migration may take longer than that, so these commands migrate the home themselves before
they start the peer.
"""

from __future__ import annotations

import time
from pathlib import Path
from typing import TYPE_CHECKING

from cli.display.console import console
from grid.peer.home import FORMAT, Home

if TYPE_CHECKING:
    from dht.core.callbacks import Clock

PROGRESS_INTERVAL_S = 2.0
"""The time between lines of progress. A migration that is faster than this prints nothing."""


def open_migrated(
    path: Path | None = None, clock: Clock = time.monotonic, *, may_be_copy: bool = False
) -> Home:
    """Open the home at `path`, creating or upgrading it as needed. Raises ConfigError."""
    home = Home.open(path, create=True, may_be_copy=may_be_copy)
    if home.read_format() == FORMAT:
        return home
    from grid.peer.migration import migrate

    reported_s = clock()

    def progress(done: int, total: int) -> None:
        nonlocal reported_s
        if clock() - reported_s >= PROGRESS_INTERVAL_S:
            reported_s = clock()
            console.say(
                f"Upgrading the data in {home.path}: {done:,} of {total:,}. "
                "It is safe to interrupt this."
            )

    with home.lock():
        migrate(home, progress)
    return home
