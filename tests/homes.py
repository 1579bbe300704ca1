"""Searches the folders of running peers, whose files come and go during the search."""

from __future__ import annotations

import contextlib
import os
import re
from pathlib import Path


def files_with(pattern: bytes, *places: Path) -> list[Path]:
    """Return the files at or below `places` whose content matches the regular expression."""
    paths = [*places]
    for place in places:
        # Unlike `Path.rglob`, this skips a folder that is removed before it is listed.
        paths += [Path(folder, name) for folder, _, names in os.walk(place) for name in names]
    found = []
    for path in paths:
        # The path may be a socket or a folder, or may have been deleted.
        with contextlib.suppress(OSError):
            if re.search(pattern, path.read_bytes()):
                found.append(path)
    return found
