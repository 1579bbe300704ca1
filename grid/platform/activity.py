"""Finds out whether a person is using this machine, and whether it runs on battery.

No single source covers all kinds of use, so any of these counts:

- A terminal has received input. Reading input updates the device's access time, as `w` shows. This
  works on every POSIX system, and covers ssh, consoles and terminal windows.
- logind, the session manager of systemd, reports a desktop that is neither idle nor locked.
- On macOS, `ioreg` reports recent input from the keyboard or mouse.

The terminals that this process's own descendants open don't count. A source that is missing or
fails reports nothing. All functions here block.
"""

from __future__ import annotations

import glob
import os
import re
import subprocess
import time
from collections.abc import Iterable
from contextlib import suppress
from typing import Final, NamedTuple

import psutil

from grid.platform.features import HAS_PROC, read_kernel_file
from grid.platform.resources import stat_fields

TERMINALS: Final = ("/dev/pts/[0-9]*", "/dev/tty[0-9]*", "/dev/ttys[0-9]*")
SESSIONS: Final = "/run/systemd/sessions"
"""The folder in which logind has a file for each session, named by the session's id."""
SUPPLIES: Final = "/sys/class/power_supply"
PROGRAM_S: Final = 2.0
"""The time that a program gets to answer. It normally takes milliseconds."""


class Activity(NamedTuple):
    """The observations that make a machine with `--when-idle` stop running tasks."""

    is_in_use: bool = False
    is_on_battery: bool = False


def observe(within_s: float) -> Activity:
    """Return the machine's state. Input counts as use if it came within the last `within_s`."""
    terminals = [path for pattern in TERMINALS for path in glob.glob(pattern)]
    is_in_use = was_typed_at(terminals, within_s) or has_active_desktop(within_s)
    return Activity(is_in_use, is_on_battery())


def was_typed_at(terminals: Iterable[str], within_s: float) -> bool:
    """Return True if one of these terminals had input lately, and no task of ours has opened it."""
    recently_used: dict[str, os.stat_result] = {}
    for path in terminals:
        with suppress(OSError):
            if abs(time.time() - (status := os.stat(path)).st_atime) < within_s:
                recently_used[path] = status
    # Our tasks run as our user. Other users' processes may be hidden, and need not be searched.
    if any(status.st_uid != os.getuid() for status in recently_used.values()):
        return True
    if not recently_used:
        return False
    devices = {*recently_used, *(status.st_rdev for status in recently_used.values())}
    descendant_pids = {child.pid for child in psutil.Process().children(recursive=True)}
    return any(
        terminal in devices and pid not in descendant_pids for pid, terminal in _terminals().items()
    )


def _terminals() -> dict[int, int | str]:
    """Return each process's controlling terminal, as a device number or a path."""
    # psutil lists the terminals only once, and would not know those that were opened later.
    terminal_by_pid: dict[int, int | str] = {}
    if HAS_PROC:
        for name in filter(str.isdecimal, os.listdir("/proc")):
            if fields := stat_fields(name):
                terminal_by_pid[int(name)] = int(fields[4])  # tty_nr in proc(5)
    else:
        listing = _output("ps", "-A", "-o", "pid=", "-o", "tty=")
        for pid, terminal in re.findall(r"^ *(\d+) +(\S+)", listing, re.MULTILINE):
            terminal_by_pid[int(pid)] = f"/dev/{terminal}"
    return terminal_by_pid


def has_active_desktop(within_s: float) -> bool:
    """Return True if a graphical session is in use.

    A Linux desktop decides by itself when it is idle, usually when it blanks the screen.
    """
    if not HAS_PROC:
        idle = re.search(r'"HIDIdleTime" = (\d+)', _output("ioreg", "-r", "-c", "IOHIDSystem"))
        return idle is not None and int(idle[1]) / 1e9 < within_s
    names = [os.path.basename(path) for path in glob.glob(f"{SESSIONS}/*")]
    if not (ids := sorted(filter(str.isalnum, names))):
        return False
    in_use_properties = {"Class=user", "Active=yes", "IdleHint=no", "LockedHint=no"}
    sessions = [
        set(session.splitlines())
        for session in _output("loginctl", "show-session", *ids).split("\n\n")
    ]
    return any(
        in_use_properties <= session and session & {"Type=x11", "Type=wayland"}
        for session in sessions
    )


def is_on_battery() -> bool:
    """Return True if the machine itself draws on a battery."""
    if not HAS_PROC:
        return "'Battery Power'" in _output("pmset", "-g", "batt")
    # psutil would mistake a wireless mouse's battery, whose scope is "Device", for the machine's.
    supplies = [
        {name: read_kernel_file(f"{path}/{name}").strip() for name in ("scope", "status", "online")}
        for path in glob.glob(f"{SUPPLIES}/*")
    ]
    machine_supplies = [supply for supply in supplies if supply["scope"] != b"Device"]
    # A battery may discharge a little while the machine is plugged in. A supply without a
    # "status" is a power adapter.
    is_plugged_in = any(
        supply["online"] == b"1" and not supply["status"] for supply in machine_supplies
    )
    return not is_plugged_in and any(
        supply["status"] == b"Discharging" for supply in machine_supplies
    )


def _output(*command: str) -> str:
    """Return what a program prints, or "" if it is missing or hangs."""
    try:
        return subprocess.run(
            command,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            errors="replace",
            timeout=PROGRAM_S,
            check=False,
        ).stdout
    except (OSError, subprocess.TimeoutExpired):
        return ""
