"""Secrets that stay on one machine, and the tags by which tasks find that machine.

A secret is a file in the peer's home. Only its name travels: as a tag of the peer, and of the tasks
that need it. Any job that runs on the machine can read it, as it can all of its user's files.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
import re
from pathlib import Path

NAME = re.compile(r"\w[\w-]{0,63}", re.ASCII)
SECRETS_MAX = 64
"""Their names are in each request for work."""


def folder(home: str | os.PathLike[str]) -> Path:
    """Return where a home keeps its secrets."""
    return Path(home, "secrets")


def names(home: str | os.PathLike[str]) -> list[str]:
    """Return the names of a home's secrets, sorted."""
    with contextlib.suppress(OSError):
        return sorted(filter(NAME.fullmatch, os.listdir(folder(home))))[:SECRETS_MAX]
    return []


def machine() -> str:
    """Return a name for this machine that people recognise and no other has."""
    from grid.platform.host import machine_id

    # Of one length, so that a simulated grid's messages are as long on every machine.
    host = os.uname().nodename
    return f"{host[:15]}-{hashlib.sha256(os.fsencode(host + machine_id())).hexdigest()}"[:24]


def tags(home: str | os.PathLike[str], peer: str) -> frozenset[str]:
    """Return the tags that the peer of this home has without being given them. peer: its id,
    hex.
    """
    return frozenset(
        {f"peer:{peer[:16]}", f"machine:{machine()}", *(f"secret:{name}" for name in names(home))}
    )
