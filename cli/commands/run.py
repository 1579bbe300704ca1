"""Implements `grid run`, which runs a script on this machine with the packages that it declares.

The command is for users who installed peergrid as a standalone tool. Their own `python` can't
import `grid`.

The declared packages are installed into a cached environment, in the same way as on the grid's
machines. The script runs in a small virtual environment that finds those packages first, and then
peergrid and its dependencies. The command replaces itself with the script's interpreter by `exec`,
so the script gets the signals and the standard streams, and determines the exit status.
"""

from __future__ import annotations

import ast
import hashlib
import os
import shutil
import sys
import sysconfig
import tempfile
from collections.abc import Sequence
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING

from cli.display.console import console
from cli.errors import FAILED, Failure
from cli.options import MODULE, requirements_option
from cli.parameters import Repeated, argument, option
from grid.api.session.launch import OWN_PYTHON
from grid.ipc.errors import PackError

if TYPE_CHECKING:
    from grid.packing.imports import Imports
    from grid.packing.own_code.runnable import Runnable
    from grid.worker.processes.environment import Environment


def run(
    script: Path = argument(metavar="JOB.py", help="The script."),
    arguments: Repeated = argument(metavar="ARGS", help="Arguments for the script."),
    module: bool = MODULE,
    requirement: Repeated = option(
        "--with", metavar="REQUIREMENT", help="Install this package for the script. Repeatable."
    ),
    requirements: Repeated = requirements_option(),
) -> None:
    """Run a script on this machine only, with the packages that it declares."""
    from grid.packing.own_code import runnable

    requirement_texts = requirement or []
    requirement_files = requirements or []
    found_module = (
        runnable.find(str(script), has_packages=bool(requirement_texts or requirement_files))
        if module
        else None
    )
    path = script if found_module is None else found_module.script
    python, script_imports = _prepare(path, requirement_texts, requirement_files, found_module)
    # The chosen interpreter may not be the one in which the user's project is installed, so the
    # folders in which the script's own modules were found go on PYTHONPATH.
    if folders := [str(folder) for folder in script_imports.path if str(folder) not in sys.path]:
        user_paths = filter(None, [os.environ.get("PYTHONPATH")])
        os.environ["PYTHONPATH"] = os.pathsep.join([*user_paths, *folders])
    sys.stdout.flush()
    target = ["-m", str(script)] if module else [str(script)]
    os.execv(python, [python, *target, *(arguments or [])])


def python_for(script: Path, texts: Sequence[str]) -> str:
    """Return the path of an interpreter that has the script's packages (see `_prepare`)."""
    return _prepare(script, texts)[0]


def _prepare(
    script: Path, texts: Sequence[str], files: Sequence[str] = (), module: Runnable | None = None
) -> tuple[str, Imports]:
    """Return the path of an interpreter that has the script's packages, and the script's imports.

    `texts` lists further requirements to install, and `files` lists requirements files. A script
    without a PEP 723 header also gets its project's packages, if it imports one that is missing.
    conda packages are activated in this process's environment variables.

    Raises PackError if the script or its requirements are invalid, and Failure if the packages
    can't be installed.
    """
    from dataclasses import replace

    from grid.ipc import script_header
    from grid.packing import implied, imports
    from grid.packing.auto_files import FileCollector
    from grid.packing.packages.choose import Wanted, choose, declared_by
    from grid.packing.packages.shipment import ship

    # 1. Follow the script's imports through the user's own files. A module of an installed package,
    # as in `-m pytest`, is not the user's code, and is treated as an empty script.
    is_installed = module is not None and module.is_installed
    text, tree = ("", ast.parse("")) if is_installed else imports.parse(script)
    options = {"with": texts, "requirements": files}
    header = script_header.read(script, text)
    collector = FileCollector(Path.cwd(), script.resolve(), module.name if module else "")
    try:
        script_imports = imports.walk(tree, collector, declared_by(header, options), module)
    # Nothing is sent, so the limits of packing don't apply. Python reports the other errors itself.
    except PackError:
        script_imports = imports.Imports()
    # 2. Choose the packages. Implied ones are needed without an import, like the engine of
    # `grid.sql`. Of the `foreign` imports, which the user's own files don't provide, only those
    # count that this interpreter can't find.
    implied_packages = implied.requirements([] if is_installed else [script, *script_imports.files])
    missing_modules = {
        name: where
        for name, where in script_imports.foreign.items()
        if not find_spec(name.split(".")[0])
    }
    # `mentioned` has the optional imports, for which nothing is installed.
    unmet_imports = replace(script_imports, foreign=missing_modules, mentioned=set())
    wanted = Wanted(
        script, header, options, unmet_imports, implied_packages, any_python=False, runs_script=True
    )
    choice = choose(wanted)
    if not choice.packages and choice.conda is None:
        return sys.executable, script_imports
    import platformdirs
    import trio

    from grid.worker.processes import environment
    from grid.worker.processes.installer import Installer
    from grid.worker.processes.wheels import Wheel
    from grid.worker.sandbox.probe import probe
    from grid.worker.sandbox.sandbox import Sandbox

    # 3. Install them. `ship` produces the lock and wheels as for a submission, and `ensure` builds
    # the environment from those as a worker would, or finds it in the cache.
    cache = Path(platformdirs.user_cache_dir("peergrid")) / "environments"
    for note in choice.notes:
        console.note(note)
    with tempfile.TemporaryDirectory() as staging:
        shipment = ship(choice, Path(staging))
        wheels = [Wheel.local(Path(wheel)) for wheel in shipment.wheels]
        ensure = partial(environment.ensure, shipment.lock or "", shipment.python, cache)
        # The post-link scripts of conda packages run only in a sandbox.
        installer = Installer(Sandbox(probe().bwrap) if choice.conda and probe().bwrap else None)
        try:
            package_env = trio.run(partial(ensure, installer=installer, wheels=wheels))
        except environment.EnvironmentFailed as error:
            raise Failure("environment", str(error), status=FAILED) from None
    if package_env.conda is not None:
        os.environ.update(package_env.conda.activated(os.environ) | dict(shipment.env))
    return _interpreter(package_env, cache / "run"), script_imports


def _interpreter(built: Environment, folder: Path) -> str:
    """Return the interpreter of a virtual environment that finds the packages of `built` first, and
    then peergrid and its dependencies.

    The virtual environment is created below `folder` on first use.
    """
    # Keep the cache from evicting these packages while the script runs, after our `exec`.
    built.keep()
    peergrid_site = sysconfig.get_path("purelib")
    cache_key = "\0".join((*built.sites, peergrid_site, sys.executable))
    venv = folder / hashlib.blake2b(os.fsencode(cache_key), digest_size=16).hexdigest()
    python = str(venv / "bin/python")
    if venv.exists():
        return python
    folder.mkdir(parents=True, exist_ok=True)
    # A virtual environment needs only a link to Python, `pyvenv.cfg` and a site-packages folder. It
    # is built under a temporary name, so that no other `grid run` sees it half finished.
    temporary_venv = Path(tempfile.mkdtemp(dir=folder))
    site = temporary_venv / os.path.relpath(built.sites[0], built.prefix)
    site.mkdir(parents=True)
    (temporary_venv / "bin").mkdir()
    base = os.path.realpath(built.python)
    (temporary_venv / "bin/python").symlink_to(base)
    (temporary_venv / "pyvenv.cfg").write_text(
        f"home = {os.path.dirname(base)}\ninclude-system-site-packages = false\n"
    )
    # This file tells `grid.api.session.launch` which interpreter has peergrid's own dependencies.
    (temporary_venv / OWN_PYTHON).write_text(sys.executable)
    # Python runs these lines at startup. Unlike a plain path, `addsitedir` also processes the
    # folder's own .pth files.
    lines = [
        f"import site; site.addsitedir({entry!r})\n" for entry in (*built.sites, peergrid_site)
    ]
    (site / "packages.pth").write_text("".join(lines))
    try:
        os.rename(temporary_venv, venv)
    # Another process has created the same environment in the meantime.
    except OSError:
        shutil.rmtree(temporary_venv, ignore_errors=True)
    return python
