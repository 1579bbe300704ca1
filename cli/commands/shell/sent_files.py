"""Remembers which versions of files this machine has sent into shells with `--file`.

To its job, such a file is output. If it came home unchanged, it would replace the edits that the
user has made here since. A version is known by its size and modification time, which it keeps.
"""

from __future__ import annotations

import json
from collections.abc import Iterable
from contextlib import suppress
from typing import Final, TypeAlias

import msgspec

from grid.peer.home import Home
from grid.storage.disk import write_file

FILE: Final = "sent-into-shells.json"
VERSIONS_MAX: Final = 20_000
"""An older version comes home like any output, and the file that it replaces is kept aside."""
Version: TypeAlias = tuple[int, int]


def remember(home: Home, versions: Iterable[Version]) -> None:
    """Add these versions. Errors of the disk are ignored."""
    with suppress(OSError):
        latest = [*recall(home), *versions][-VERSIONS_MAX:]
        write_file(home.path / FILE, json.dumps(latest).encode())


def recall(home: Home) -> list[Version]:
    """Return the versions that were sent, oldest first."""
    try:
        return msgspec.json.decode((home.path / FILE).read_bytes(), type=list[Version])
    except (OSError, msgspec.DecodeError):
        return []
