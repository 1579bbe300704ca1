"""Small files that are replaced whole."""

from __future__ import annotations

import contextlib
import os
import tempfile
from pathlib import Path

from grid.platform.files import sync


def write_file(path: Path, data: bytes, mode: int = 0o600) -> None:
    """Replace a small file whole or not at all, durably. Raises OSError."""
    descriptor, temporary = tempfile.mkstemp(prefix=f".{path.name}-", dir=path.parent)
    try:
        with os.fdopen(descriptor, "wb") as file:
            os.fchmod(file.fileno(), mode)
            file.write(data)
            file.flush()
            sync(file.fileno())
        os.replace(temporary, path)
    except BaseException:
        with contextlib.suppress(OSError):
            os.unlink(temporary)
        raise
