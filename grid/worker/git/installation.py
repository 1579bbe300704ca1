"""Puts the stand-in for `git` into a job's workspace."""

from __future__ import annotations

import json
import os
import shlex
import shutil
from pathlib import Path
from typing import Final

from msgspec.structs import asdict

from grid.ipc import exposure_flags, terminal
from grid.platform import overlays
from grid.protocol.job import JobSpec
from grid.worker.sandbox import sandbox

PROGRAM: Final = Path(__file__).with_name("stand_in.py")
LAUNCHER: Final = PROGRAM.with_name("launcher.sh")
VARIABLE: Final = "GRID_GIT"
"""The environment variable that names the stand-in's folder, for code that changes PATH."""


def marks(workspace: Path) -> dict[str, int]:
    """Return the files that the stand-in may create, each with its flag of `exposure_flags`.

    Such a file shows that a task has had an answer, which `--reuse` must know.
    """
    return {
        f"{workspace}/work/.git-head": exposure_flags.GIT_HEAD,
        f"{workspace}/work/.git-changes": exposure_flags.GIT_CHANGES,
    }


def install(
    spec: JobSpec, workspace: Path, python: str, variables: dict[str, str], *, has_sandbox: bool
) -> dict[str, str]:
    """Write the stand-in, and return the changes to the job's `variables`. Raises OSError."""
    checkout = spec.checkout
    assert checkout is not None
    # A batch job that requires Git must still learn that this machine lacks it.
    if spec.is_batch and "git" in spec.argv and not shutil.which("git", path=variables["PATH"]):
        return {}
    head_mark, changes_mark = marks(workspace)
    record = asdict(checkout) | asdict(checkout.head)
    del record["head"]
    record |= {
        "is_dirty": checkout.is_dirty,
        "copies": [os.path.realpath(workspace / "work"), overlays.UPPER],
        "cwd": spec.cwd,
        "shell_variable": terminal.FOLDER,
        "head_mark": head_mark,
        "changes_mark": changes_mark,
    }
    folder = workspace / "git"
    folder.mkdir()
    (folder / "record.json").write_text(json.dumps(record))
    seen_as = sandbox.GIT if has_sandbox else str(folder)
    start = shlex.join([python, "-I", "-S", str(PROGRAM), seen_as])
    header = f'#!/bin/sh\ngrid_folder={shlex.quote(seen_as)}\ngrid_answer() {{ {start} "$@"; }}\n'
    (folder / "git").write_bytes(os.fsencode(header) + LAUNCHER.read_bytes())
    (folder / "git").chmod(0o755)
    changes = {"PATH": f"{seen_as}:{variables['PATH']}", VARIABLE: seen_as}
    if spec.is_batch and "BASH_ENV" not in variables:
        # With `#!/bin/bash -l`, the machine's profile may replace PATH. Bash reads this afterwards.
        repair = f'case :$PATH: in *:"${VARIABLE}":*) ;; *) PATH=${VARIABLE}:$PATH ;; esac'
        (folder / "bash_env").write_text(f"if shopt -q login_shell; then {repair}; fi\n")
        changes["BASH_ENV"] = f"{seen_as}/bash_env"
    return changes
