"""Decides whether this machine rests (runs no tasks for now), and why.

- All times are Unix times, so a pause also passes while the machine is suspended or off.
- A pause is stored in the peer's home, and survives a restart.
- If several reasons apply, the first of departure, pause, hours, battery and use is shown. Running
  tasks may finish only if every reason allows that.
"""

from __future__ import annotations

import json
from pathlib import Path
from typing import Final, NamedTuple

import msgspec

from grid.ipc.control_client import ControlError
from grid.peer.home import JoinOptions, read_json
from grid.peer.machine import Machine
from grid.peer.rest.times import in_words, parse_hours
from grid.platform.activity import Activity
from grid.protocol.codec import Time
from grid.storage.disk import write_file

IDLE_S: Final = 300.0
"""A machine counts as in use for this long after a key was pressed. A person who is reading or
thinking pauses for less, and every false start costs the work of the tasks that it ends.
"""
LOOK_S: Final = 2.0
"""The interval between looks for a user and at the battery. A look may start two programs."""


class Pause(msgspec.Struct, frozen=True):
    """The effect of `grid pause`. If `until_s` is None, it lasts until `grid resume`."""

    until_s: Time | None = None
    finish: bool = False


class Reason(NamedTuple):
    """A reason to rest. Its text is "" if the machine works."""

    text: str = ""
    lets_tasks_finish: bool = False


class Reasons:
    """The pause, the settings and the observations that can make this machine rest."""

    def __init__(self, path: Path, options: JoinOptions, machine: Machine) -> None:
        """Load the pause from the file at `path`. Raises ConfigError for invalid saved hours."""
        self.pause: Pause | None = None
        self.departure = Reason()
        """The reason that a borrowed machine has once it has begun to leave."""
        self._path = path
        self._machine = machine
        self._hours = parse_hours(options.hours or "")
        self._when_idle = bool(options.when_idle)
        self._activity = Activity()
        self._looked_s = 0.0
        if path.exists():
            try:
                self.pause = msgspec.convert(read_json(path), Pause)
            except msgspec.ValidationError:
                # The user did ask for a pause, and only its end is unknown.
                self.pause = Pause()

    @property
    def can_change(self) -> bool:
        """True if `current` may change without a command, so that it must be polled."""
        is_timed = self.pause is not None and self.pause.until_s is not None
        return is_timed or self._when_idle or self._hours is not None

    def set_pause(self, pause: Pause | None) -> None:
        """Store a pause, or remove it. Raises ControlError if the home can't be written."""
        self.pause = pause
        try:
            if pause is None:
                self._path.unlink(missing_ok=True)
            else:
                write_file(self._path, json.dumps(msgspec.to_builtins(pause)).encode())
        except OSError as error:
            raise ControlError(
                "home-unusable",
                f"a restart of the peer will undo this, because {self._path} can't be written: "
                f"{error.strerror}",
                "free some space on that disk, and type the command again",
            ) from None

    async def look(self) -> None:
        """Find out whether the machine is in use or on battery, if that matters and is due."""
        now_s = self._machine.wall_s()
        if self._when_idle and abs(now_s - self._looked_s) >= LOOK_S:
            self._looked_s = now_s
            self._activity = await self._machine.activity(IDLE_S)

    def current(self) -> Reason:
        """Return the reason to rest at this moment."""
        now_s = self._machine.wall_s()
        reasons = [self.departure] if self.departure.text else []
        if self.pause and self.pause.until_s is not None and now_s >= self.pause.until_s:
            self.pause = None
        if pause := self.pause:
            until = "" if pause.until_s is None else f" until {in_words(pause.until_s, now_s)}"
            reasons.append(Reason(f"paused{until}", pause.finish))
        if self._hours is not None and not self._hours.include(now_s):
            reasons.append(Reason(f"outside its hours ({self._hours})"))
        if self._activity.is_on_battery:
            reasons.append(Reason("on battery"))
        if self._activity.is_in_use:
            reasons.append(Reason("someone is using it"))
        if not reasons:
            return Reason()
        return Reason(reasons[0].text, all(each.lets_tasks_finish for each in reasons))
