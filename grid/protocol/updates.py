"""Decides which machines of a grid should be updated, and says why in words for people.

A machine should be updated if it lacks a feature that another machine has, if another one runs a
newer version, or if it speaks an older version of the protocol, so that the two can't talk at all.
What machines say of themselves may be wrong, so only messages to people depend on this.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, Final

from grid.protocol.features import ABILITIES

WORD_CHARS_MAX: Final = 64
"""A name, version or feature that another machine reports is cut to this length."""
FEATURES_MAX: Final = 64
"""Features that are read of one machine. Each release adds a few."""
NAMED_MAX: Final = 8
"""Machines or features that one sentence names. The rest are counted."""
HINT: Final = (
    "install the newest peergrid there, then restart its peer: grid leave, then grid join -d"
)


@dataclass(frozen=True)
class Release:
    """The release that one machine runs, as far as this peer knows it."""

    id: str
    name: str
    version: str
    """Empty if the machine has not said."""
    order: tuple[int, ...]
    """The version as a key that sorts from old to new."""
    protocol: int
    features: tuple[str, ...] | None
    """None if there is no connection, and so no hello."""


def updates(own: Release, others: Sequence[Release]) -> list[dict[str, Any]]:
    """Return an entry for each machine that should be updated, this one first."""
    machines = [own, *sorted(others, key=lambda each: (each.name, each.id))]
    newest = max(machines, key=lambda each: each.order)
    offered = list(dict.fromkeys(name for each in machines for name in each.features or ()))[
        :FEATURES_MAX
    ]
    found = []
    for machine in machines:
        missing = (
            []
            if machine.features is None
            else [name for name in offered if name not in machine.features]
        )
        unreachable = [
            each.name
            for each in (machines if machine is own else [own])
            if each.protocol > machine.protocol
        ]
        runs = (
            f"it runs peergrid {machine.version}"
            if machine.version
            else "it runs an older peergrid"
        )
        if unreachable:
            reason = f"{runs}, which is too old to talk to {_listed(unreachable)}"
        elif machine.protocol > own.protocol:
            continue
        elif missing:
            reason = f"{runs} and can't {_listed([_ability(name) for name in missing], 'or')}"
        elif machine.version and machine.order < newest.order:
            reason = f"{runs}, and {newest.name} runs {newest.version}"
        else:
            continue
        name = f"{machine.name} (this machine)" if machine is own else machine.name
        found.append(
            {
                "id": machine.id,
                "name": machine.name,
                "version": machine.version,
                "missing": missing,
                "can_talk": not unreachable,
                "reason": reason,
                "text": f"{name} should be updated: {reason}",
                "hint": HINT.replace("there", "here") if machine is own else HINT,
            }
        )
    return found


def _ability(feature: str) -> str:
    """Return the words for a feature. Of one from a later release, only the name is known."""
    return ABILITIES.get(feature) or f"use the feature {re.sub(r'[^ -~]', '?', feature)!r}"


def _listed(words: Sequence[str], conjunction: str = "and") -> str:
    if len(words) > NAMED_MAX:
        words = [*words[:NAMED_MAX], f"{len(words) - NAMED_MAX} more"]
    return f"{', '.join(words[:-1])} {conjunction} {words[-1]}" if len(words) > 1 else words[0]
