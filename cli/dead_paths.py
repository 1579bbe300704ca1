"""Warns of output files that contain paths into a job's workspace, which ends with the job.

After `ls $PWD/*.dat > list`, the list names the files in a worker's copy of the user's folder. It
looks right, and fails only when a later step reads it. The download searches the files because it
is the one place through which all of them pass, whichever machine and release has written them.
"""

from __future__ import annotations

import itertools
import re
from collections.abc import Iterable, Iterator
from typing import Final

from cli.display.console import console
from cli.display.text import clean, listed

SEARCHED_BYTES_MAX: Final = 256 << 10
"""Only this much of each file's beginning is searched, which takes about 0.2 ms."""
IN_WORKSPACE: Final = re.compile(rb"/workspaces/\d+/work/(?:driver|worker)-\d+/")
"""Matches a path in a process's copy of the job's folder (see `pool.with_root`). Each peer's home
is elsewhere, but the layout below it is the same, also in a sandbox.
"""
LOG: Final = re.compile(r"(.*/)?(slurm-[\d_]+\.out|[^/]*\.log|wandb/.*)")
"""Matches the logs of programs and trackers, which often name their folder just for the record."""


class DeadPaths:
    """Finds the files of one download that contain such paths."""

    def __init__(self) -> None:
        self._names: list[str] = []

    def search(self, name: str, bodies: Iterable[bytes]) -> Iterator[bytes]:
        """Search the first chunk of a file, or of a link's target, and return all chunks."""
        rest = iter(bodies)
        first = next(rest, b"")
        if IN_WORKSPACE.search(first, 0, SEARCHED_BYTES_MAX) and not LOG.fullmatch(name):
            self._names.append(name)
        return itertools.chain([first], rest)

    def warn(self) -> None:
        """Print one warning for all files that were found, if there are any."""
        if self._names:
            console.warn(
                f"the paths in {clean(listed(self._names))} lead into the job's copy of "
                "your folder, which lasts only while the job runs. Have the job write relative "
                "paths, without $PWD or realpath"
            )
