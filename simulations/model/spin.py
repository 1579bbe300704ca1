"""Checks `branches.pml` exhaustively. It needs the model checker Spin and a C compiler on PATH."""

from __future__ import annotations

import re
import shutil
import subprocess
import tempfile
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

MODEL: Final = Path(__file__).with_name("branches.pml")
PARTS: Final = ("output", "ends")
"""The two parts of the check: property 1 of the model, and its properties 2 and 3."""
RULES: Final = {"lone-failures": "ends", "pledges": "output", "former-replicas": "output"}
"""The rules that can be taken out of the model, each with the part that must then fail."""
MEMORY_MB_MAX: Final = 12_000


@dataclass(frozen=True)
class Verdict:
    """The result of one search."""

    states: int
    error: str
    """Spin's description of the first violation, or of the limit that has ended the search."""


def is_available() -> bool:
    """Return True if this machine has the programs that `check` needs."""
    return bool(shutil.which("spin") and shutil.which("gcc"))


def check(part: str, machines: int = 3, branches: int = 3, without: Sequence[str] = ()) -> Verdict:
    """Search all states of one part of the model. Raises CalledProcessError if a program fails."""
    defines = [f"-DN={machines}", f"-DBRANCHES={branches}", f"-D{part.upper()}"]
    defines += [f"-DWITHOUT_{rule.upper().replace('-', '_')}" for rule in without]
    # Optimizing takes longer than a whole search of three machines.
    flags = ["-O1" if machines > 3 else "-O0", "-DNOREDUCE", f"-DMEMLIM={MEMORY_MB_MAX}", "-w"]
    search = ["-n", "-w27" if machines > 3 else "-w22"]
    if part == "output":
        flags.append("-DSAFETY")
    else:
        search.append("-a")
    with tempfile.TemporaryDirectory() as folder:

        def run(*command: str) -> str:
            done = subprocess.run(command, cwd=folder, check=True, capture_output=True, text=True)
            return done.stdout

        shutil.copy(MODEL, folder)
        run("spin", *defines, "-a", MODEL.name)
        run("gcc", *flags, "-o", "pan", "pan.c")
        report = run("./pan", *search)
    states = re.search(r"([\d.e+]+) states, stored", report)
    error = re.search(r"pan:\d+: .*|.*(?:not completed|too small|MEMLIM).*", report)
    if states is None:
        return Verdict(0, report)
    return Verdict(int(float(states[1])), error[0] if error else "")
