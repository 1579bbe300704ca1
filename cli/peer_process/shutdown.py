"""Finds the time that systemd gives the peer at a shutdown, for `grid doctor`.

systemd kills all processes of a unit when the unit's `TimeoutStopSec` has passed. A user's units
lie within the system's unit `user@UID.service`, so the shorter of the two limits counts. Ubuntu
lowers that unit's limit to five seconds, in `user@.service.d/timeout.conf`.
"""

from __future__ import annotations

import math
import os
import re
import subprocess
from collections.abc import Iterator
from contextlib import suppress
from typing import Final

from cli.peer_process import service
from grid.ipc.answers.machines import Check
from grid.ipc.units import STOP_S
from grid.peer.home import Home
from grid.worker.sandbox.kernel import systemd_units

NEEDED_S: Final = 2 * STOP_S
"""The time for a program to save its state, and as much again to copy its last snapshot."""
ANSWER_S: Final = 10.0
"""The time limit for systemctl, which hangs if systemd does."""
SPANS_S: Final = {
    "": 1e-6,
    "us": 1e-6,
    "ms": 1e-3,
    "s": 1,
    "min": 60,
    "h": 3600,
    "d": 86400,
    "w": 604800,
}
"""The seconds in each part of a time span such as "1min 30s". A bare number is in microseconds."""
FIX_AS_ROOT: Final = (
    "sudo mkdir -p /etc/systemd/system/user@.service.d && "
    f"printf '[Service]\\nTimeoutStopSec={service.STOP_TIME}\\n' | "
    "sudo tee /etc/systemd/system/user@.service.d/zz-peergrid.conf && sudo systemctl daemon-reload"
)
"""Drop-ins apply in the order of their names, so the override.conf of `systemctl edit` would lose
to Ubuntu's timeout.conf.
"""


def checks(home: Home, is_running: bool) -> Iterator[Check]:
    """Yield the line about a shutdown, or nothing if systemd doesn't answer. It never fails."""
    manager = f"user@{os.getuid()}.service"
    own_unit = service.unit_path(home)
    units: list[str] = []
    if own_unit.exists():
        units = [manager, own_unit.name]
    elif is_running:
        with suppress(OSError, ValueError):
            units = systemd_units(int((home.path / "lock").read_text("ascii")))
    # The outermost unit is the system's. Only the user's manager has units within it.
    outer, *inner = units or [manager]
    limits_s = {outer: _limit_s(outer)}
    if outer == manager:
        limits_s |= {unit: _limit_s(unit, "--user") for unit in inner[:1]}
    known_s = {unit: limit_s for unit, limit_s in limits_s.items() if limit_s is not None}
    if not known_s:
        return
    unit, limit_s = min(known_s.items(), key=lambda item: item[1])
    time = "unlimited time" if limit_s == math.inf else f"{limit_s:g} s"
    text = f"systemd gives {'the peer' if units else 'your services'} {time} to stop ({unit})"
    if limit_s >= NEEDED_S:
        yield Check("shutdown", ok=True, text=text)
        return
    fixes = {
        manager: FIX_AS_ROOT,
        own_unit.name: f"set TimeoutStopSec={service.STOP_TIME} under [Service] with: "
        f"systemctl --user edit {own_unit.name}",
    }
    too_short = [unit for unit, limit_s in known_s.items() if limit_s < NEEDED_S]
    yield Check(
        "shutdown",
        None,
        f"{text}, but a program needs {STOP_S:g} s to save its state, and more for a copy",
        "; then ".join(fixes.get(unit, "grid leave; grid join --service") for unit in too_short),
    )


def _limit_s(unit: str, *options: str) -> float | None:
    """Return the time that a unit has to stop, or None if systemd doesn't tell."""
    words = "systemctl", *options, "show", "--property=TimeoutStopUSec", unit
    with suppress(OSError, subprocess.SubprocessError, KeyError):
        answer = subprocess.run(words, capture_output=True, timeout=ANSWER_S, check=True)
        span = os.fsdecode(answer.stdout).strip().removeprefix("TimeoutStopUSec=")
        if span == "infinity":
            return math.inf
        if parts := re.findall(r"(\d+(?:\.\d+)?)([a-z]*)", span):
            return sum(float(number) * SPANS_S[name] for number, name in parts)
    return None
