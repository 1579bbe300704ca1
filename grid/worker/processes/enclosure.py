"""What one job's sandbox holds: its workspace, its Python and packages, and our own code."""

from __future__ import annotations

import contextlib
import functools
import importlib.util
import os
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from grid.worker.processes.environment import Environment
from grid.worker.processes.watch import Limits
from grid.worker.sandbox import visible
from grid.worker.sandbox.sandbox import Command, Sandbox

WRITABLE: Final = "spool", "work"
"""Folders of a workspace. The peer trusts nothing in them, nor in `private`."""


@functools.cache
def libraries() -> dict[str, Path]:
    """Return the folders of our own package, and of the libraries that a job's processes fall back
    on.
    """
    found = {"grid": Path(__file__).parents[2]}
    for name in ("cloudpickle", "msgspec", "fsspec"):
        spec = importlib.util.find_spec(name)
        assert spec is not None
        assert spec.origin is not None
        found[name] = Path(spec.origin).parent
    return found


def _linked_libraries() -> list[Path]:
    """Return where their files really are: some installers link each one to a cache."""
    return [(folder / "__init__.py").resolve().parent for folder in libraries().values()]


@dataclass(frozen=True)
class Enclosure:
    """folder: the workspace's. readable: what else the job may see. Equal ones can stand in for
    each other.
    """

    sandbox: Sandbox
    folder: Path = field(compare=False)
    network: bool = False
    readable: tuple[str, ...] = ()
    gpu: bool = False
    limits: Limits | None = None
    inodes: tuple[tuple[int, int], ...] = ()
    """See `Sandbox.inodes`."""

    def command(
        self, argv: Sequence[str], environment: Environment
    ) -> contextlib.AbstractContextManager[Command]:
        """See `Sandbox.command`."""
        writable = [self.folder / name for name in WRITABLE]
        for folder in writable:
            folder.mkdir(parents=True, exist_ok=True)
        # scripts rename temporary files into place, which works within one mount
        temporary = self.folder / "work" / ".tmp"
        with contextlib.suppress(FileExistsError):
            os.mkdir(temporary)
        if environment.path:  # of this user's own process
            programs = [environment.python]
            imported = [
                *environment.path,
                *visible.editable(environment.sites),
                *visible.libraries(environment.library_path),
            ]
        # the job's packages have filled it, so no link in it is followed but the interpreter's
        else:
            python = environment.python
            programs = [
                os.path.join(os.path.dirname(python), os.readlink(python))
                if environment.prefix
                else python
            ]
            imported = [environment.prefix] if environment.prefix else []
        readable = [path for path in (*imported, *self.readable) if not visible.is_personal(path)]
        return self.sandbox.command(
            argv,
            self.folder,
            readable=readable,
            protected=[*libraries().values(), *_linked_libraries()],
            writable=writable,
            programs=programs,
            network=self.network,
            gpu=self.gpu,
            temporary=temporary,
            pid_max=self.limits.pid_max if self.limits else 0,
        )
