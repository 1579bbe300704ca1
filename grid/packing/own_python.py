"""Decides whether a job runs a program of the user's Python environment, such as `pytest`.

Such a command gets the project's packages, and its `python` is the job's. Any other installs
nothing. The decision rests on the words of the command and of its code, so it may miss a computed
name. The environment's programs are therefore replaced by ones that fail, and never by those of the
machine (see `grid.worker.child.programs`).
"""

from __future__ import annotations

import os
import re
import shutil
import sys
from pathlib import Path
from typing import Final

from grid.ipc.inherited_variables import Code
from grid.packing import project as projects
from grid.packing.packages import settings, sources
from grid.packing.tarball import FolderSnapshot, first_bytes

PYTHONS: Final = "python", "python3"
LOCK_BYTES_MAX: Final = 16 << 20
LINE_BYTES_MAX: Final = 4096
NO_PROGRAM: Final = re.compile(r"(de)?activate.*|Activate.ps1|grid|uvx?|.*\.bat")
"""Matches the files among an environment's programs whose use doesn't call for its packages."""
FORWARDER: Final = '#!/bin/sh\nexec "$(PATH=$GRID_PATH command -v "${0##*/}")" "$@"\n'
"""Runs the job's program of its own name. The script may have put this one first on PATH."""
ACTIVATE: Final = "deactivate() { :; }\n"
IMPORTS_GRID: Final = r"\b(import|from) +grid\b"
LOADERS: Final = r"\b(import_module|__import__|entry_points|find_spec|resolve_name|run_module)\b"
STARTERS: Final = r"\b(subprocess|os\.(system|popen|exec\w+))\b"
"""These match Python code that loads modules by name, and that starts programs."""


def programs_at_home() -> set[str]:
    """Return the names that mean a program of the user's environment, or of the project's lock."""
    project = projects.find(Path.cwd() / projects.PYPROJECT)
    environment = projects.environments(project)[0]
    if not projects.is_users(environment):
        lock = project and settings.workspace(sources.declaring(project)).root / "uv.lock"
        if lock and lock.is_file():
            # A package's program usually has its name.
            text = first_bytes(lock, LOCK_BYTES_MAX).decode(errors="replace")
            return {*PYTHONS, *re.findall(r'(?m)^name = "(.+)"', text)}
        if not (on_path := projects.environment_on_path()):
            # The user's Python may be the very one in which peergrid is installed.
            python = shutil.which("python3")
            is_ours = python and os.path.samefile(python, sys.executable)
            return {*PYTHONS} if is_ours and sys.prefix == sys.base_prefix else set()
        environment = on_path
    paths = [each for each in (environment.prefix / "bin").iterdir() if each.is_file()]
    if environment.is_conda:
        paths = [
            each for each in paths if re.match(rb"#!.*python", first_bytes(each, LINE_BYTES_MAX))
        ]
    names = (each.name for each in paths if not NO_PROGRAM.fullmatch(each.name))
    return {*PYTHONS, f"python{environment.version}", *names}


def venv_in_project() -> Path | None:
    """Return the user's virtual environment if it lies in the project, as `.venv` does."""
    prefix = projects.environments(projects.find(Path.cwd() / projects.PYPROJECT))[0].prefix
    return prefix if (prefix / "pyvenv.cfg").exists() and projects.is_own(prefix) else None


def add_venv(snapshot: FolderSnapshot, code: Code, tarball: str) -> str:
    """Give a job's folder stand-ins for the programs in `.venv/bin` if its code names that folder.

    They run the job's programs of the same names. Return the environment's path, or else "".
    """
    venv = venv_in_project()
    if not (venv and venv.is_relative_to(snapshot.root) and code.has_word(venv.name)):
        return ""
    for name in sorted({"activate", *PYTHONS, *filter(code.has_word, programs_at_home())}):
        if (original := venv / "bin" / name).exists():
            stand_in = Path(tarball).with_name(f"venv-{name}")
            stand_in.write_text(ACTIVATE if name == "activate" else FORWARDER)
            stand_in.chmod(0o755)
            # A Makefile may compare this time with that of the requirements.
            os.utime(stand_in, ns=(original.stat().st_mtime_ns,) * 2)
            snapshot.substitutes[snapshot.name(original)] = stand_in
    return str(venv)


def is_run(code: Code, programs: set[str]) -> bool:
    """Return whether a command with this code may run one of the `programs`, also through uv."""
    # A path such as /usr/bin/python3 means the machine's program at home too.
    names = (re.escape(name) for name in programs if code.has_word(name))
    patterns = [r"uv +run", *names] if programs else []
    if (venv := venv_in_project()) and code.has_word(venv.name):
        return True
    return any(code.has(rf"(?<![\w/.])(?<!\w-){each}(?![\w-])") for each in patterns)


def loads_any(code: Code) -> bool:
    """Return whether Python code loads modules by name, or may start a package's program."""
    if code.has(LOADERS):
        return True
    if not code.has(STARTERS):
        return False
    names = "|".join(map(re.escape, sorted(programs_at_home())))
    return bool(names) and code.has(rf"""["'](?:{names}|-m)["' ]""")
