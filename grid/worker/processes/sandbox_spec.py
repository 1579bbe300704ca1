"""Describes the sandbox of one job: the folders that it contains, and its permissions and limits.

`Sandbox` holds the settings that all sandboxes on this machine share. A `SandboxSpec` adds the
parts that are specific to a job, namely its folder, its Python interpreter and packages, and
peergrid's own code. The peer uses it to build the command that starts the job's processes.
"""

from __future__ import annotations

import contextlib
import functools
import importlib.util
import os
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Final

from grid.ipc import patterns
from grid.worker.processes.conda import home
from grid.worker.processes.environment import Environment
from grid.worker.processes.watch import Limits
from grid.worker.sandbox import visible
from grid.worker.sandbox.sandbox import Command, Sandbox

WRITABLE: Final = "spool", "work", "placeholders"
"""The subfolders of a job's folder to which the job can write. The peer must not trust their
contents. Nor must it trust the subfolder `private`, which holds the job's /tmp and home folder.
"""
LIBRARIES: Final = "cloudpickle", "msgspec", "fsspec", "sqlglot"
DECODERS: Final = "bs4", "soupsieve", "typing_extensions"
"""SQL needs these for text that is not UTF-8. A job's lock may lack them, as a stored one does."""


def libraries(environment: Environment | None = None) -> dict[str, Path]:
    """Return the paths of `grid` and of the libraries that it needs in a job's processes.

    A job uses these copies of the libraries only if its own `environment` lacks them.
    """
    names = LIBRARIES + DECODERS if environment and environment.has_datafusion else LIBRARIES
    paths = {name: path for name in names if (path := _installed(name))}
    return {"grid": Path(__file__).parents[2], **paths}


@functools.cache
def _installed(name: str) -> Path | None:
    """Return the folder of one of this peer's packages, or the file of a module, if it has that."""
    spec = importlib.util.find_spec(name)
    if spec is None or spec.origin is None:
        return None
    return Path(spec.origin).parent if spec.submodule_search_locations else Path(spec.origin)


def _real_location(library: Path) -> Path:
    """Return the place where a library's files really are.

    Some installers fill a package's folder with symbolic links to their cache, so the sandbox must
    contain the links' targets too.
    """
    return (library / "__init__.py").resolve().parent if library.is_dir() else library.resolve()


@dataclass(frozen=True)
class SandboxSpec:
    """The settings of one job's sandbox.

    `folder` is the job's folder, and `readable` lists further paths that the job may read.
    Comparisons ignore `folder`, so that a sandbox that was started in advance can serve any job
    with equal settings.
    """

    sandbox: Sandbox
    folder: Path = field(compare=False)
    network: bool = False
    readable: tuple[str, ...] = ()
    gpu: bool = False
    limits: Limits | None = None
    identities: tuple[object, ...] = ()
    """The identities of the mounted files (see `Sandbox.identities`). If such a file is replaced, a
    sandbox that was started earlier still shows the old file. This field makes that sandbox's spec
    differ from new specs, so that it is not reused.
    """
    unanswered: tuple[str, ...] = ()
    """The shares (folders from `--share`) whose file servers don't answer."""
    allows_setgid: bool = False
    """True if the job may set the setgid bit although it can write to a share."""
    cache: Path | None = None
    """The folder that the job gets as `~/.cache`, and that outlives it."""
    lent: tuple[str, ...] = ()
    """The peer's own programs and packages that a shell may read."""

    def extended(self, cache: Path | None, lent: tuple[str, ...]) -> SandboxSpec:
        """Return these settings with a cache and with lent files.

        A sandbox keeps showing a cache that has been evicted, so the cache's folder joins the
        `identities`.
        """
        identities = self.identities
        if cache is not None:
            with contextlib.suppress(OSError):
                identities += (cache.lstat().st_ino,)
        return replace(self, cache=cache, lent=lent, identities=identities)

    def command(
        self, argv: Sequence[str], environment: Environment
    ) -> contextlib.AbstractContextManager[Command]:
        """Return a context manager for the command that runs `argv` in this sandbox.

        The packages of `environment` are visible there. `Sandbox.command` says how to start the
        command.
        """
        writable = [self.folder / name for name in WRITABLE]
        for folder in writable:
            folder.mkdir(parents=True, exist_ok=True)
        # Scripts rename temporary files into their working directory, which lies in `work`. A
        # rename can't cross mounts, so the temporary folder must lie in `work` too.
        temporary = self.folder / "work" / patterns.TEMPORARY_FOLDER
        with contextlib.suppress(FileExistsError):
            os.mkdir(temporary)
        # `environment.path` lists folders to import from. Only a process of this machine's own user
        # can supply such a list, so we trust those folders.
        if environment.path:
            programs = [environment.python]
            imported = [
                *environment.path,
                *visible.editable(environment.sites),
                *visible.libraries(environment.library_path),
            ]
        elif environment.is_conda:
            # conda's folder is untrusted, including its Python, so no link in it is followed.
            programs = []
            imported = [environment.prefix]
        else:
            # This environment may contain untrusted packages, which may have added symbolic links
            # to private files. The only link that is safe to follow is the one to the interpreter.
            python = environment.python
            programs = [
                os.path.join(os.path.dirname(python), os.readlink(python))
                if environment.prefix
                else python
            ]
            imported = [environment.prefix] if environment.prefix else []
        imported += [environment.conda.path] if environment.conda else []
        imported += environment.sqlglot.sites if environment.sqlglot else ()
        paths = *imported, *self.readable, *self.lent
        readable = [path for path in paths if not visible.is_personal(path)]
        own_libraries = libraries(environment).values()
        protected = [*own_libraries, *map(_real_location, own_libraries)]
        home_links = home.links(environment.conda.path) if environment.conda else {}
        # The link lies in the job's new home, so no mount passes through what earlier jobs wrote.
        if self.cache is not None:
            writable.append(self.cache)
            home_links = {**home_links, ".cache": str(self.cache)}
        return self.sandbox.command(
            argv,
            self.folder,
            readable=readable,
            protected=protected,
            writable=writable,
            programs=programs,
            network=self.network,
            gpu=self.gpu,
            temporary=temporary,
            pid_max=self.limits.pid_max if self.limits else 0,
            home_links=home_links,
            unanswered=self.unanswered,
            allows_setgid=self.allows_setgid,
        )
