"""Keeps a failed analysis from failing the user's call.

The analyses inspect arbitrary objects. Proxies and the objects of compiled code may claim a false
class, lack an attribute that their class promises, or raise anything when they are asked for one.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator

from grid.api.folders import outside_writes


@contextlib.contextmanager
def warning_on_failure() -> Iterator[None]:
    """Turn an error in a check for lost changes into a warning that its outcome is unknown."""
    try:
        yield
    except Exception as error:
        warn(error)


def warn(error: Exception) -> None:
    outside_writes.current.warn(
        f"an object that tasks use can't be inspected ({type(error).__name__}), so the grid "
        "can't tell whether they change the script's data: have them return what they change"
    )
