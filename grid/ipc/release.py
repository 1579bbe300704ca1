"""Compares the version of a command or script with that of the running peer.

Upgrading the package does not restart the peer, so for a while new commands talk to an old peer.
Before its first request, a client therefore asks for the peer's version with the method `release`.
An old peer still handles most requests correctly, and the user sees one line of advice to restart
the peer. However, a peer ignores parameters that it doesn't know. The client therefore refuses to
send a request that the old peer would misread.

Worker processes load the package from disk when they start, so they too can be newer than the peer.
This is safe as long as messages and fields are only ever added to `wire.py`. The peer itself
imports a few modules lazily, and may fail if one was upgraded. If an older peer has an internal
error, the user is therefore advised to restart the peer.

The two releases before 0.2.0 both call themselves 0.1.0, and lack the method `release`. Only the
later of the two has the method `files`, which is how the client distinguishes them.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Callable, Iterable, Sequence
from typing import Final

import grid

UNNUMBERED: Final = "0.1.0"
"""The release 0.1.0. The one before it, the early 0.1.0, reports the same version."""
EARLY_0_1_0: Final = "0.1.0 (19180a6)"
"""The name that this module uses for the early 0.1.0. It sorts before every other version."""
RESTART_HINT: Final = "restart the peer: grid set --restart"

MINIMUM_VERSION: Final = "0.10.0"
"""The oldest release to which this one gives work. See `grid.protocol.features`."""

SINCE: Final = {
    "submit": MINIMUM_VERSION,
    "attach": MINIMUM_VERSION,
    "trust": UNNUMBERED,
    "revoke": UNNUMBERED,
}
"""Maps a request to the oldest release that understands it as current clients send it.

A key is a method, or "method.parameter". Add an entry for each new parameter that an older peer
must not ignore. A new method needs no entry, since an older peer refuses it.

A peer below the minimum version would give a job to machines that misread it. The early 0.1.0
identifies machines differently than later releases do.
"""


def order(version: str) -> tuple[int, ...]:
    """Return a key that sorts versions from old to new. An invalid version sorts first."""
    match = re.match(r"([0-9]{1,9})\.([0-9]{1,9})\.([0-9]{1,9})", version)
    return tuple(map(int, match.groups())) if match and version != EARLY_0_1_0 else ()


def is_older(version: str) -> bool:
    """Return whether a version is older than this program."""
    return order(version) < order(grid.__version__)


def is_below_minimum(version: str) -> bool:
    """Return True for a release that gets no work. An unknown version gives False."""
    return bool(version) and order(version) < order(MINIMUM_VERSION)


def minimum_version_advice(names: Sequence[str]) -> str:
    """Return advice to upgrade the named machines, which are below the minimum version."""
    return (
        f"new jobs don't run on machines with a release before {MINIMUM_VERSION}. "
        f"To upgrade them, type: {upgrade_command(names)}"
    )


def upgrade_command(names: Sequence[str]) -> str:
    """Return the command that upgrades these machines, if `ssh` knows them by their names."""
    import shlex

    return shlex.join(["grid", "add", *names])


def would_misread(version: str, method: str, parameters: Iterable[str]) -> bool:
    """Return whether a peer of this version would accept the request but do something else."""
    names = (method, *(f"{method}.{name}" for name in parameters))
    return any(order(version) < order(SINCE[name]) for name in names if name in SINCE)


def difference(version: str) -> tuple[str, str] | None:
    """Return a description of how the peer's `version` differs from this program's, and a remedy.

    Return None if the versions are the same.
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
    """Return the result of `difference` as one line, or "" if the versions are the same."""
    found = difference(version)
    return f"{found[0]}. {found[1][0].upper()}{found[1][1:]}" if found else ""


class Notice:
    """Warns the user, once, that the running peer has a different version than this program."""

    def __init__(self) -> None:
        self.show: Callable[[str], None] = lambda text: print(f"grid: {text}", file=sys.stderr)
        """The function that prints the warning. The command line replaces it to use its console."""
        self._shown = ""

    def give(self, version: str) -> None:
        """Show the warning for a peer of this version.

        Do nothing if `version` is the same as this program's, or if the warning for `version` was
        already shown.
        """
        if version != self._shown and (line := advice(version)):
            self._shown = version
            self.show(line)


NOTICE: Final = Notice()
