"""`grid run`: `python job.py` with the packages that the script declares, for who installed grid as
a program of its own.

The declared packages are built once, as on every peer. The script then runs in a small virtual
environment that finds them first, and behind them grid and what it needs. This process becomes the
script's: signals, streams and the exit status are its own.
"""

from __future__ import annotations

import hashlib
import os
import shutil
import sys
import sysconfig
import tempfile
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from cli.errors import FAILED, Failure
from cli.options import Debug
from grid.api.session.launch import OWN_PYTHON

if TYPE_CHECKING:
    from grid.worker.processes.environment import Environment


def run(
    script: Annotated[
        Path, typer.Argument(metavar="JOB.py", help="The script.", show_default=False)
    ],
    arguments: Annotated[
        list[str] | None, typer.Argument(metavar="ARGS", help="The script's own arguments.")
    ] = None,
    requirement: Annotated[
        list[str] | None,
        typer.Option(
            "--with", metavar="REQUIREMENT", help="A package the script imports. Repeatable."
        ),
    ] = None,
    debug: Debug = False,
) -> None:
    """Run a script on this machine alone, with the packages it declares."""
    python = python_for(script, requirement or [])
    sys.stdout.flush()
    os.execv(python, [python, str(script), *(arguments or [])])


def python_for(script: Path, texts: list[str]) -> str:
    """The interpreter that runs the script. Raises PackError, Failure."""
    from grid.ipc import script_header
    from grid.packing import implied, imports
    from grid.packing import lock as pack_lock

    text, tree = imports.parse(script)
    header = script_header.read(script, text)
    pack_lock.check_python(script, header.requires_python)
    wanted = pack_lock.requirements(
        script, [*header.dependencies, *header.options.get("with", ()), *texts]
    )
    wanted += implied.requirements([script, *imports.local_modules(script, tree)])
    if not wanted:
        return sys.executable
    import platformdirs
    import trio

    from grid.worker.processes import environment

    lock = pack_lock.resolve(wanted, environment.python_minor())
    cache = Path(platformdirs.user_cache_dir("peergrid")) / "environments"
    try:
        built = trio.run(environment.ensure, lock, environment.python_minor(), cache)
    except environment.EnvironmentFailed as error:
        raise Failure("environment", str(error), status=FAILED) from None
    return _interpreter(built, cache / "run")


def _interpreter(built: Environment, folder: Path) -> str:
    """The Python of a virtual environment in which the built packages come before grid's own."""
    built.keep()
    own = sysconfig.get_path("purelib")
    content = "\0".join((*built.sites, own, sys.executable))
    place = folder / hashlib.blake2b(os.fsencode(content), digest_size=16).hexdigest()
    if place.exists():
        return str(place / "bin" / "python")
    folder.mkdir(parents=True, exist_ok=True)
    work = Path(tempfile.mkdtemp(dir=folder))
    site = work / "lib" / f"python{sysconfig.get_python_version()}" / "site-packages"
    site.mkdir(parents=True)
    (work / "bin").mkdir()
    base = os.path.realpath(built.python)
    (work / "bin" / "python").symlink_to(base)
    (work / "pyvenv.cfg").write_text(
        f"home = {os.path.dirname(base)}\ninclude-system-site-packages = false\n"
    )
    (work / OWN_PYTHON).write_text(sys.executable)
    lines = [f"import site; site.addsitedir({entry!r})\n" for entry in (*built.sites, own)]
    (site / "packages.pth").write_text("".join(lines))
    try:
        os.rename(work, place)
    except OSError:  # another process was quicker: it made the same
        shutil.rmtree(work, ignore_errors=True)
    return str(place / "bin" / "python")
