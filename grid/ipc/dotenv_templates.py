"""Fills in the `.env` files of a job, whose tarball has only templates of them.

The values that may be secret travel as encrypted variables (see `grid.packing.dotenvs`). A template
has the name of such a variable in braces where its value belongs.
"""

from __future__ import annotations

import os
import zlib
from collections.abc import Mapping
from pathlib import Path
from typing import Final

FILES: Final = "GRID_DOTENVS"
"""The variable with the templates' names in the tarball, one on each line."""
PREFIX: Final = "GRID_DOTENV_"
BYTES_MAX: Final = 1 << 20
"""The size of the largest `.env` file."""


def variable_for(path: str, entry: str) -> str:
    """Return the variable that carries an entry of the user's file at `path`."""
    return f"{PREFIX}{zlib.crc32(os.fsencode(path))}_{entry}"


def fill(template: Path, variables: Mapping[str, str]) -> None:
    """Put the values into a template, and keep its time. Raises OSError."""
    status = template.stat()
    if status.st_size <= 2 * BYTES_MAX:
        text = os.fsdecode(template.read_bytes())
        for name in variables:
            if name.startswith(PREFIX):
                text = text.replace(f"{{{name}}}", variables[name], 1)
        template.write_bytes(os.fsencode(text))
        os.utime(template, ns=(status.st_mtime_ns,) * 2)
