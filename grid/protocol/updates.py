"""Decides which machines of a grid should be updated, and gives the user the reason.

A machine should be updated in four cases:

- Its release is below the minimum version, so that new jobs don't run on it.
- It lacks a feature that another machine has.
- Another machine runs a newer version.
- Its protocol is so old that it can't talk to some other machine.

Machines report these facts about themselves and may be wrong, so the result is used only for advice
to users.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from grid.ipc import release
from grid.ipc.answers.machines import Update
from grid.ipc.phrases import series
from grid.protocol.features import MINIMUM_VERSION

WORD_CHARS_MAX: Final = 64
"""A name, version or feature that another machine reports is cut to this length."""
FEATURES_MAX: Final = 64
"""The most features that are read from another machine's report. Each release adds only a few."""
NAMED_MAX: Final = 8
"""The most machines or features that one sentence lists by name. The rest are only counted."""
HINT: Final = "install the newest peergrid there, then restart its peer: grid set --restart"


@dataclass(frozen=True)
class Release:
    """The release that one machine runs, as far as this peer knows it."""

    id: str
    name: str
    version: str
    """The version of peergrid, or "" if the machine has not reported it."""
    order: tuple[int, ...]
    """The version as a key that sorts from old to new."""
    protocol: int
    features: tuple[str, ...] | None
    """The machine's features, or None if they are unknown because it is not connected."""


def updates(own: Release, others: Sequence[Release]) -> list[Update]:
    """Return an entry for each machine that should be updated, this machine first."""
    machines = [own, *sorted(others, key=lambda each: (each.name, each.id))]
    newest = max(machines, key=lambda each: each.order)
    all_features = dict.fromkeys(name for each in machines for name in each.features or ())
    grid_features = list(all_features)[:FEATURES_MAX]
    needed_updates = []
    for machine in machines:
        missing_features = (
            []
            if machine.features is None
            else [name for name in grid_features if name not in machine.features]
        )
        # Another machine's protocol is compared only with ours, and ours with every machine's.
        unreachable = [
            each.name
            for each in (machines if machine is own else [own])
            if each.protocol > machine.protocol
        ]
        # A full sentence reads: "laptop should be updated: it runs peergrid 1.0, and desktop runs
        # 1.1".
        version_phrase = (
            f"it runs peergrid {machine.version}"
            if machine.version
            else "it runs an older peergrid"
        )
        is_below_minimum = MINIMUM_VERSION in missing_features or release.is_below_minimum(
            machine.version
        )
        hint = release.upgrade_command([machine.name]) if is_below_minimum else HINT
        if unreachable:
            reason = (
                f"{version_phrase}, which is too old to talk to {series(unreachable, NAMED_MAX)}"
            )
        elif machine.protocol > own.protocol:
            # It is this machine that must be updated, and it has its own entry.
            continue
        elif is_below_minimum:
            reason = (
                f"{version_phrase}, and new jobs run only on {release.MINIMUM_VERSION} or later"
            )
        elif missing_features:
            reason = (
                f"{version_phrase}, which lacks {series(map(ascii, missing_features), NAMED_MAX)}"
            )
        elif machine.version and machine.order < newest.order:
            reason = f"{version_phrase}, and {newest.name} runs {newest.version}"
        else:
            continue
        name = f"{machine.name} (this machine)" if machine is own else machine.name
        needed_updates.append(
            Update(
                id=machine.id,
                name=machine.name,
                version=machine.version,
                missing=missing_features,
                can_talk=not unreachable,
                reason=reason,
                text=f"{name} should be updated: {reason}",
                hint=HINT.replace("there", "here") if machine is own else hint,
                below_floor=is_below_minimum,
            )
        )
    return needed_updates
