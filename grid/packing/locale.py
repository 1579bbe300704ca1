"""Records the language, time zone and umask of the user who submits a job.

`grid submit` sends them with the job as environment variables. The script then formats text and
times, and creates files, in the same way on every machine.
"""

from __future__ import annotations

import os
from pathlib import Path

from grid.ipc import umask

LOCALTIME = Path("/etc/localtime")


def variables() -> dict[str, str]:
    """Return this process's locale, time zone and umask as environment variables.

    LANG, LANGUAGE and LC_* are included if they are set. If TZ is not set, the system's time zone
    is used, provided that it can be determined. The umask has no standard variable, so it is stored
    in the variable that `umask.VARIABLE` names. GRID_CHECK_CHANGES goes along too, so that it works
    as it does for `python job.py`.
    """
    inherited_variables = {
        name: value
        for name, value in sorted(os.environ.items())
        if name in ("LANG", "LANGUAGE", "GRID_CHECK_CHANGES") or name.startswith("LC_")
    }
    zone = os.environ.get("TZ") or _system_zone()
    return (
        inherited_variables
        | {umask.VARIABLE: f"{umask.current():03o}"}
        | ({"TZ": zone} if zone else {})
    )


def _system_zone() -> str:
    """Return this machine's time zone as a value for TZ, or "" if it can't be determined.

    The value is a name such as "Europe/Paris" if possible, and otherwise a POSIX TZ rule.
    """
    if not LOCALTIME.exists():
        return "UTC"
    _, separator, name = str(LOCALTIME.resolve()).partition("/zoneinfo/")
    if separator:
        return name.removeprefix("posix/")
    try:
        # The last line of a time zone file is the POSIX TZ rule that currently applies (RFC 8536).
        return LOCALTIME.read_bytes().rstrip(b"\n").rpartition(b"\n")[2].decode("ascii")
    except (OSError, UnicodeDecodeError):
        return ""
