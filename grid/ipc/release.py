"""Compares the release of a command or script with that of the peer that runs on its machine.

Upgrading the package does not restart the peer, so for a while new commands talk to an old peer.
Before its first request, a client asks the peer for its release (the method `release`). Most
requests work all the same, and the user is told in one line to restart the peer. A request that
the old peer would misread is refused before it is sent, because a peer ignores parameters that it
doesn't know.

A peer's new workers load the package that is on disk, so they can be newer than the peer. That
works as long as `wire.py` only grows. The peer itself imports a few modules late, and may fail on a
new one, so a fault in an older peer comes with the advice to restart it.

The two releases before 0.2.0 both call themselves 0.1.0 and don't know the method `release`. They
are told apart by whether they know the method `files`.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Callable, Iterable
from typing import Final

import grid

UNNUMBERED: Final = "0.1.0"
"""The version of release 871222d, and the one that its predecessor reports, too."""
FIRST: Final = "0.1.0 (19180a6)"
"""The predecessor. It comes before every other version."""
RESTART_HINT: Final = "restart the peer: grid leave, then grid join -d (or grid join --service)"

SINCE: Final[dict[str, str]] = dict.fromkeys(("submit", "attach", "trust", "revoke"), UNNUMBERED)
"""The first release that reads a request as today's clients mean it.

A key is a method, or "method.parameter". Add an entry for each new parameter that an older peer
must not ignore. A new method needs none, since an older peer refuses it. Release 19180a6 has the
four methods above, but it would drop a job's working folder, locale and network rules, and it names
machines differently.
"""


def order(version: str) -> tuple[int, ...]:
    """Return a key that sorts versions from old to new. Text that is no version sorts first."""
    found = re.match(r"([0-9]{1,9})\.([0-9]{1,9})\.([0-9]{1,9})", version)
    return tuple(map(int, found.groups())) if found and version != FIRST else ()


def is_older(version: str) -> bool:
    """Return whether a version is older than this program."""
    return order(version) < order(grid.__version__)


def would_misread(version: str, method: str, parameters: Iterable[str]) -> bool:
    """Return whether a peer of this version would accept the request but do something else."""
    names = (method, *(f"{method}.{name}" for name in parameters))
    return any(order(version) < order(SINCE[name]) for name in names if name in SINCE)


def difference(version: str) -> tuple[str, str] | None:
    """Return how the running peer's version differs from this program's and what to type, if it
    does.
    """
    runs = f"this machine's peer runs peergrid {version}"
    if is_older(version):
        return f"{runs}, which is older than the installed {grid.__version__}", RESTART_HINT
    if order(version) > order(grid.__version__):
        return (
            f"{runs}, which is newer than this program's {grid.__version__}",
            "update peergrid in this environment",
        )
    return None


def advice(version: str) -> str:
    """Return the same in one line, or "" for a peer of this program's version."""
    found = difference(version)
    return f"{found[0]}. {found[1][0].upper()}{found[1][1:]}" if found else ""


class Notice:
    """Tells the user once that the running peer is of another release."""

    def __init__(self) -> None:
        self.show: Callable[[str], None] = lambda text: print(f"grid: {text}", file=sys.stderr)
        """Prints the line. The command line replaces it, because it prints through its console."""
        self._shown = ""

    def give(self, version: str) -> None:
        """Show the line for a peer of this version, unless it is ours or was shown before."""
        if version != self._shown and (line := advice(version)):
            self._shown = version
            self.show(line)


NOTICE: Final = Notice()
