"""Atomic replacement of a file: a reader sees either all of the old content or all of the new."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator
from pathlib import Path
from typing import BinaryIO


@contextlib.contextmanager
def replacing(path: Path, mode: int = 0o600) -> Iterator[BinaryIO]:
    """Yield a temporary file, which takes the place of `path` when the block ends.

    If anything fails, `path` stays as it was and the temporary file is removed. Its name starts
    with a dot. The content survives a power cut only if the block syncs it. Raises OSError.
    """
    # Every command imports this module, but few of them write a file.
    import tempfile

    descriptor, temporary = tempfile.mkstemp(prefix=f".{path.name}-", dir=path.parent)
    try:
        with os.fdopen(descriptor, "wb") as file:
            os.fchmod(descriptor, mode)
            yield file
        os.replace(temporary, path)
    except BaseException:
        with contextlib.suppress(OSError):
            os.unlink(temporary)
        raise
