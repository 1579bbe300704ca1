"""Chooses the variables that a job of `sbatch` inherits.

Slurm passes all of them. Here, colleagues' machines keep copies of a job, so a value that may be a
secret stays at home, as in `grid.ipc.inherited_variables`. The job has the user's disk, however, so
it also gets paths, and the variables that select the user's programs. Nobody can be asked, so it
gets any other that the project's code names, unless that looks like a secret.
"""

from __future__ import annotations

import os
import re
from collections.abc import Container
from itertools import islice
from typing import Final

from cli.errors import UsageError
from grid.ipc import patterns
from grid.ipc.ambient import is_ambient, may_be_ambient
from grid.ipc.inherited_variables import is_plain, is_secret

SOFTWARE: Final = r"(LD_LIBRARY_|PYTHON)?PATH|VIRTUAL_ENV|CONDA_(PREFIX|EXE)|(JAVA|R|PYTHON)_?HOME"
"""Matches the variables that otherwise belong to a machine, but select the user's programs."""


def inherited(script: str, exported: Container[str]) -> dict[str, str]:
    """Return the variables for a script, besides the `exported` ones. Raises UsageError."""
    sent: dict[str, str] = {}
    doubtful: dict[str, str] = {}
    for name, value in os.environ.items():
        if name in exported:
            continue
        if re.fullmatch(SOFTWARE, name):
            sent[name] = value
        elif not is_ambient(name, value):
            is_path = os.path.lexists(value) and not is_secret(name, value)
            is_clear = is_path or is_plain(name, value, os.getcwd())
            (sent if is_clear and not may_be_ambient(name, value) else doubtful)[name] = value
    if not doubtful:
        return sent
    from grid.packing.job_code import FILES_MAX, code_of

    files = (entry.path for _, entry in islice(patterns.walk(os.curdir), FILES_MAX))
    code = code_of([script], files)
    named = {name: value for name, value in doubtful.items() if code.names(name)}
    if secrets := [name for name, value in named.items() if is_secret(name, value)]:
        raise UsageError(
            f"the job may read variables that look like secrets: {', '.join(secrets)}",
            f"to send them with the job, type: export SBATCH_EXPORT=ALL,{','.join(secrets)}"
            f". Otherwise type: unset {' '.join(secrets)}",
        )
    return sent | named
