"""Decides which machines of a grid should be updated, and gives the user the reason.

A machine should be updated if another one runs a newer release. That is urgent if the two are too
far apart to talk (see `grid.ipc.release.can_talk`).

Machines report their own versions and may be wrong, so the result is used only for advice to users.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from grid.ipc import release
from grid.ipc.answers.machines import Machine, Update

WORD_CHARS_MAX: Final = 64
"""A name or version that another machine reports is cut to this length."""


def updates(own: Machine, others: Iterable[Machine]) -> list[Update]:
    """Return an entry for each machine that should be updated, this machine first."""
    known = [each for each in others if release.order(each.version)]
    machines = [own, *sorted(known, key=lambda each: (each.name, each.id))]
    newest = max(machines, key=lambda each: release.order(each.version))
    return [
        _update(each, newest, each is own)
        for each in machines
        if release.order(each.version) < release.order(newest.version)
    ]


def _update(machine: Machine, newest: Machine, is_own: bool) -> Update:
    name, version = machine.name[:WORD_CHARS_MAX], machine.version[:WORD_CHARS_MAX]
    can_talk = release.can_talk(version, newest.version)
    newer = f"{newest.name[:WORD_CHARS_MAX]} runs {newest.version[:WORD_CHARS_MAX]}"
    reason = f"it runs peergrid {version}, and {newer}"
    who = f"{name} (this machine)" if is_own else name
    return Update(
        id=machine.id,
        name=name,
        version=version,
        can_talk=can_talk,
        reason=reason,
        text=f"{who} should be updated: {reason}",
        hint=release.UPGRADE_HINT if is_own else release.upgrade_command([name]),
    )
