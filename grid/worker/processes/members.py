"""The interface for getting packages from other peers when this machine's package index fails.

The peer implements `Members` in `grid.peer.wheels`. This module also tells a failure of the index,
with which other members can help, from all other failures of uv.
"""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Final, Protocol, TypeAlias

from grid.worker.processes.tools import EnvironmentFailed, Variables

if TYPE_CHECKING:
    from grid.worker.processes.wheels import Pin

OWN_PACKAGE: Final = "msgspec"
"""The only compiled package that this project itself needs in a job's processes. A job may use
another Python version than the peer, and then needs another copy of it.
"""
_LACKING: Final = re.compile(r"No solution found|Hash mismatch|404 Not Found")
_UNREACHABLE: Final = re.compile(r"Failed to (fetch|download)|error sending request")

FromIndex: TypeAlias = Callable[["list[Pin]", Variables], Awaitable[None]]
"""A function that installs packages from this machine's index, with defaults for uv's environment
variables. After it has raised IndexFailed, it may be called again.
"""


class IndexFailed(EnvironmentFailed):
    """This machine's index can't be reached, or doesn't have a package."""

    def __init__(self, message: str, is_unreachable: bool) -> None:
        super().__init__(message)
        self.is_unreachable = is_unreachable

    @classmethod
    @contextmanager
    def recognized(cls) -> Iterator[None]:
        """Turn uv's error in a `with` block into an IndexFailed, if it is about the index."""
        try:
            yield
        except EnvironmentFailed as error:
            # uv has no codes for its errors.
            text = str(error)
            if _LACKING.search(text) or _UNREACHABLE.search(text):
                raise cls(text, is_unreachable=not _LACKING.search(text)) from None
            raise


class Members(Protocol):
    """The other members of the grid, as a source of one job's packages.

    `python` is the path of the job's interpreter. All methods raise EnvironmentFailed or OSError.
    """

    async def try_index(self, install: Callable[[Variables], Awaitable[object]]) -> bool:
        """Call `install` with variables that make uv give up soon, and return True if it succeeds.

        Return False if it raises IndexFailed, or at once if the index was unreachable lately.
        """

    async def obtain(
        self, pins: list[Pin], from_index: FromIndex, python: str, folder: Path
    ) -> list[Pin]:
        """Install packages with `from_index`, or else put their wheels into `folder`.

        Return the requirements whose wheels are in the folder, and are yet to be installed.
        """

    async def unpack_own_package(self, python: str, site: Path) -> None:
        """Put `OWN_PACKAGE` into the new folder `site`, which must serve only this job."""
