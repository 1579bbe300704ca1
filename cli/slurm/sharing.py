"""Checks that machines share the folders which a job of `sbatch` needs.

Workflow tools expect a shared disk. A job that lacked one of these folders would write into its
sandbox, and its tool would wait for ever. Such a job is refused, with the line to type.
"""

from __future__ import annotations

import os
import re
import sys
from collections import defaultdict
from collections.abc import Iterator
from typing import Final

from cli.errors import UsageError
from grid.ipc import shares
from grid.ipc.advice import contains, objection
from grid.ipc.answers.machines import Access, Members
from grid.ipc.phrases import series

PYTHON: Final = r"""(?:(?<=['"])/[^'"\n]*?|(?<![^\s=])/[^\s'"]*?)/bin/python[\d.]*(?![\w/])"""
"""Matches the absolute path of a Python in shell code. Only a quoted one may hold blanks."""
SYSTEM: Final = "/usr", "/bin", "/nix/store", "/gnu/store"
"""Every sandbox shows the programs in these folders."""
LINKS_MAX: Final = 40


def environments(script: str) -> list[str]:
    """Return the folders of the activated environments, and of each Python that a script names."""
    activated = filter(None, map(os.environ.get, ("VIRTUAL_ENV", "CONDA_PREFIX")))
    pythons = [*re.findall(PYTHON, script), *(f"{folder}/bin/python" for folder in activated)]
    folders = dict.fromkeys(folder for python in pythons for folder in _prefixes(python))
    return [each for each in folders if not any(contains(system, each) for system in SYSTEM)]


def _prefixes(python: str) -> Iterator[str]:
    """Yield the environment of a Python, and those of the Pythons to which it is a link."""
    for _ in range(LINKS_MAX):
        if os.path.exists(python) and os.path.dirname(python) not in SYSTEM:
            yield os.path.normpath(f"{python}/../..")
        if not os.path.islink(python):
            return
        python = os.path.normpath(os.path.join(os.path.dirname(python), os.readlink(python)))


def able_machines(members: Members, written: list[str], read: list[str]) -> list[Access]:
    """Return the machines that show a job the folders that it writes and reads.

    Raises UsageError if there is none.
    """
    if not members.access:
        raise UsageError("no machine of this grid runs tasks", "add one, or type: grid set --work")
    lacks = [_lacking(machine, members.owner, written, read) for machine in members.access]
    able = [
        machine
        for machine, lacking in zip(members.access, lacks, strict=True)
        if not required(lacking)
    ]
    if able:
        return able
    names_by_line = defaultdict(list)
    for machine, lacking in zip(members.access, lacks, strict=True):
        texts = [*machine.shares, *(shares.limited(each, members.owner) for each in lacking)]
        names_by_line[shares.line(texts)].append(machine.name)
    paths = [*dict.fromkeys(each.removesuffix(":rw") for lacking in lacks for each in lacking)]
    if private := next(filter(objection, paths), None):
        raise UsageError(
            f"the job needs {private}, which is not shared, and is too private to be",
            "keep the project, its logs and its environment in folders of their own",
        )
    lines = "; ".join(
        f"on {series(names)} and type: {line}" for line, names in names_by_line.items()
    )
    raise UsageError(
        f"sbatch needs a shared disk, but no machine shares all of {', '.join(paths)}",
        f"without such a disk, use grid submit. To share them with only your jobs, log in {lines}",
    )


def required(folders: list[str]) -> list[str]:
    """Leave out the Python that runs this program. A peer that runs on it shows it to all jobs."""
    return [each for each in folders if os.path.realpath(each) != os.path.realpath(sys.base_prefix)]


def _lacking(machine: Access, owner: str, written: list[str], read: list[str]) -> list[str]:
    """Return the fewest plain shares that a machine must add for a job."""
    present = [*shares.for_owner(machine.shares, bytes.fromhex(owner))]
    # A machine may have named a folder through a link. That serves a job which uses the real path.
    if shares.unshared([f"{folder}:rw" for folder in written], present):
        writable = [each.removesuffix(":rw") for each in present if each.endswith(":rw")]
        real = [os.path.realpath(each) for each in writable]
        written = [each for each in written if not any(contains(top, each) for top in real)]
    wanted = [f"{folder}:rw" for folder in sorted(written)]
    wanted += sorted(read) if machine.has_sandbox else []
    lacking: list[str] = []
    for share in wanted:
        if shares.unshared([share], present + lacking):
            lacking.append(share)
    return lacking
