"""Implements `grid slurm`, which offers Slurm's commands to the tools in one shell."""

from __future__ import annotations

import shlex
import sys

from cli.display.console import console
from cli.errors import UsageError
from cli.parameters import Repeated, argument
from grid.peer.home import Home
from grid.storage.disk import write_file

PROGRAMS = "sbatch", "squeue", "sacct", "scancel", "sinfo", "scontrol", "srun", "sacctmgr", "sshare"


def slurm(
    words: Repeated = argument(metavar="[PROGRAM ARGS]", help="Run this one of them at once."),
) -> None:
    """Print the line that puts sbatch, squeue, sacct and scancel on a shell's PATH.

    Type: eval "$(grid slurm)". Tools such as Snakemake, Hydra and Nextflow then use the grid.
    """
    name, *arguments = words or [""]
    if not name:
        console.data(f'export PATH={shlex.quote(_install())}:"$PATH"')
    elif name == "sbatch":
        from cli.slurm.sbatch import sbatch

        sbatch(arguments)
    elif name in PROGRAMS:
        from cli.slurm import queries

        getattr(queries, name)(arguments)
    else:
        raise UsageError(f"there is no program {name!r}", f"choose from: {', '.join(PROGRAMS)}")


def _install() -> str:
    """Write a script for each of the `PROGRAMS`, and return their folder."""
    folder = Home.open().path / "slurm" / "bin"
    folder.mkdir(parents=True, exist_ok=True)
    for name in PROGRAMS:
        command = shlex.join([sys.executable, "-Xpeergrid", "-Pm", "cli", "slurm", name])
        script = f'#!/bin/sh\nexec {command} "$@"\n'.encode(errors="surrogateescape")
        # A tool in another shell may be calling the script just now.
        if not (path := folder / name).exists() or path.read_bytes() != script:
            write_file(path, script)
        path.chmod(0o700)
    return str(folder)
