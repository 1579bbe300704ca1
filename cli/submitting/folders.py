"""Records the working folder of each submission on this machine, since most job specs lack it.

`--after` needs it to place a dependency's output files, and `grid retry` to detect edited files.
"""

from __future__ import annotations

import fcntl
import json
import os
from collections.abc import Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Final, NamedTuple

from grid.storage.disk import write_file

if TYPE_CHECKING:
    from grid.peer.home import Home

FOLDERS: Final = "folders.json"
"""The file in the home that maps the ids of jobs to their folders."""
FOLDERS_MAX: Final = 1_000
"""Only this many jobs are kept, because the file is rewritten for each new one."""


class Target(NamedTuple):
    """The place to which `grid submit` downloads a job's files, relative to the working folder."""

    output: str
    """The folder of `--output`, or ""."""
    script: str
    """The job's script, whose folder limits where files may be written."""
    arguments: list[str]
    """The arguments that name a path above the working folder, and so allow files there."""


def remember(home: Home, job: str, folder: str = os.curdir) -> None:
    """Save `folder` as that of `job`, where "" means that it is unknown. Errors of the disk are
    ignored.
    """
    _store(home, job, folder and os.path.abspath(folder))


def _store(home: Home, key: str, value: str) -> None:
    with suppress(OSError), open(home.path / f"{FOLDERS}.lock", "wb") as lock:
        # Commands that run at once would otherwise lose each other's entries.
        fcntl.flock(lock, fcntl.LOCK_EX)
        # Keep the newest entries, with room for this one.
        folders = dict(list(_folders(home).items())[1 - FOLDERS_MAX :])
        folders[key] = value
        write_file(home.path / FOLDERS, json.dumps(folders).encode())


def of_job(home: Home, job: str) -> str:
    """Return a job's folder, or "" if the job was submitted elsewhere or long ago."""
    return str(_folders(home).get(job, ""))


def remember_output(home: Home, job: str, folder: str) -> None:
    """Save the `--output` of a shell job, which a later command may have to apply."""
    remember(home, f"{job} output", folder)


def output_of(home: Home, *jobs: str) -> str:
    """Return the `--output` of the first of these shell jobs that has one, or ""."""
    return next(filter(None, (of_job(home, f"{job} output") for job in jobs)), "")


def remember_target(home: Home, job: str, target: Target) -> None:
    """Save where a failed job's files were downloaded, so that those of its retry follow them."""
    _store(home, f"{job} target", json.dumps(target))


def target_of(home: Home, job: str) -> Target | None:
    """Return what `remember_target` has saved for a job."""
    saved = of_job(home, f"{job} target")
    return Target(*json.loads(saved)) if saved else None


def remember_fetched(home: Home, job: str, folder: str) -> None:
    """Save the folder into which a visit has fetched all files of an ended shell job."""
    remember(home, f"{job} fetched", folder)


def fetched_into(home: Home, job: str) -> str:
    """Return the folder that `remember_fetched` has saved for a job, or ""."""
    return of_job(home, f"{job} fetched")


def remember_packages(home: Home, job: str, requirements: Sequence[str]) -> None:
    """Save the `--with` that was added to a running shell job, and the folder it was typed in."""
    additions = [*packages_of(home, job), (os.getcwd(), requirements)]
    _store(home, f"{job} packages", json.dumps(additions))


def packages_of(home: Home, job: str) -> list[tuple[str, list[str]]]:
    """Return all that `remember_packages` has saved for a job, oldest first."""
    return list(json.loads(of_job(home, f"{job} packages") or "[]"))


def remember_ports(home: Home, job: str, ports: Sequence[tuple[int, int]]) -> None:
    """Save the local and remote ports of a shell job's `--port`, for a return or a retry."""
    if ports:
        _store(home, f"{job} ports", json.dumps(ports))


def ports_of(home: Home, job: str) -> list[tuple[int, int]]:
    """Return the ports that this machine has last forwarded for a shell job's main terminal."""
    return [*map(tuple, json.loads(of_job(home, f"{job} ports") or "[]"))]


def _folders(home: Home) -> dict[str, str]:
    try:
        return dict(json.loads((home.path / FOLDERS).read_bytes()))
    except (OSError, ValueError, TypeError):
        return {}
