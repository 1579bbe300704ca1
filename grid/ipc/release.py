"""Decides which releases of peergrid work together.

- Two peers talk if their releases are equal or neighbours (`can_talk`). A grid can thus be upgraded
  one machine at a time, and each release has to understand only the one before it.
- A command or a script uses only a peer of its own release (`refusal`). Upgrading the package does
  not restart the peer, so a client asks for the peer's version before its first request.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Final

import grid
from grid.ipc.phrases import command

FIRST: Final = "0.1.0"
"""The version of the first two releases, whose peers can't be asked for it."""
RESTART_HINT: Final = "restart the peer with grid set --restart"
UPGRADE_HINT: Final = "install the newest peergrid on this machine, and type: grid set --restart"


def order(version: str) -> tuple[int, ...]:
    """Return a key that sorts versions from old to new. An invalid version sorts first."""
    match = re.match(r"([0-9]{1,9})\.([0-9]{1,9})\.([0-9]{1,9})", version)
    return tuple(map(int, match.groups())) if match else ()


def can_talk(one: str, other: str) -> bool:
    """Return whether peers of these two versions may connect to each other.

    Neighbours differ by one in the second number, as 0.14.0 and 0.15.2 do.
    """
    match order(one), order(other):
        case (major, minor, _), (other_major, other_minor, _):
            return major == other_major and abs(minor - other_minor) <= 1
    return False


def upgrade_command(names: Sequence[str]) -> str:
    """Return the command that upgrades these machines, if `ssh` knows them by their names."""
    return command("grid", "add", operands=names)


def refusal(version: str) -> tuple[str, str] | None:
    """Return why this program can't use a peer of `version`, and the remedy, or else None."""
    if version == grid.__version__:
        return None
    message = (
        f"this machine's peer runs peergrid {version}, but this program has {grid.__version__}"
    )
    if order(version) > order(grid.__version__):
        return message, f"install peergrid {version} in this environment"
    return message, RESTART_HINT
