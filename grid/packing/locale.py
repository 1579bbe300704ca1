"""The submitter's language, time zone and umask, which a job keeps wherever it runs."""

from __future__ import annotations

import os
from pathlib import Path

from grid.ipc import umask

LOCALTIME = Path("/etc/localtime")


def variables() -> dict[str, str]:
    """Return LANG, LC_* and TZ as environment variables, each where this process has it; TZ always,
    if it can be told.

    The umask travels as one more variable.
    """
    found = {
        name: value
        for name, value in sorted(os.environ.items())
        if name in ("LANG", "LANGUAGE") or name.startswith("LC_")
    }
    zone = os.environ.get("TZ") or _system_zone()
    return found | {umask.VARIABLE: f"{umask.current():03o}"} | ({"TZ": zone} if zone else {})


def _system_zone() -> str:
    """The machine's zone, by name or, where that is not to be had, by the rule for its present
    time; "": neither.
    """
    if not LOCALTIME.exists():
        return "UTC"
    _, named, name = str(LOCALTIME.resolve()).partition("/zoneinfo/")
    if named:
        return name.removeprefix("posix/")
    try:
        # the footer of RFC 8536
        return LOCALTIME.read_bytes().rstrip(b"\n").rpartition(b"\n")[2].decode("ascii")
    except (OSError, UnicodeDecodeError):
        return ""
