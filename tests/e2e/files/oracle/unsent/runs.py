"""Runs one program at home and as a job, on a grid of one real peer."""

from __future__ import annotations

import contextlib
import copy
import gzip
import json
import os
import shlex
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from grid.worker.sandbox.probe import probe
from tests import PATIENCE_S, clocks
from tests.compiler import compile_c
from tests.e2e.files.oracle import interpreter
from tests.e2e.files.oracle.runs import create, scan
from tests.e2e.files.oracle.unsent import driver
from tests.e2e.files.oracle.unsent.generator import Program
from tests.e2e.files.oracle.unsent.operations import C_PROGRAM, OUTLET, PERL, READERS, C, R, Step
from tests.e2e.files.oracle.unsent.referee import Fault, Run
from tests.e2e.grids import Grid
from tests.upgrade.releases import Machine

SLOTS = 2
"""The peer's slots for each job that runs at the same time. Two let sibling tasks overlap."""
NEEDED_PROGRAMS = {C: "gcc", PERL: "perl", R: "Rscript"}
SHELL_DRIVER = '#!/bin/sh\neval "$(gzip -dc "steps/$1.gz")"\n'
CALL_WITHOUT_TASKS = "\n\nmain(map)\n"
CALL_WITH_TASKS = """

if sys.argv[2:] == ["serially"]:
    main(map)
else:
    import grid

    main(grid.map)
"""
"""Only a script with tasks gets this, because one that imports `grid` can't have items."""
SAID_LINES_MAX = 12
TOOLS_TIME_S = 1_000_000_000
"""The modification time of the oracle's own files in a project, which a step may list."""


class Setup(NamedTuple):
    """A kind of machine. With a writable share, a job must not get to read zeros at all."""

    has_sandbox: bool
    has_share: bool

    def why_unavailable(self) -> str:
        """Return the reason why this machine can't provide the set-up, or "" if it can."""
        if sys.platform != "linux":
            return "the programs need GNU's tools"
        return f"there is no sandbox: {probe().why}" if self.has_sandbox and probe().why else ""


SETUPS = {
    "sandbox": Setup(has_sandbox=True, has_share=False),
    "no-sandbox": Setup(has_sandbox=False, has_share=False),
    "sandbox-share": Setup(has_sandbox=True, has_share=True),
    "no-sandbox-share": Setup(has_sandbox=False, has_share=True),
}


def available_readers() -> list[str]:
    """Return the readers whose programs this machine has."""
    return [each for each in READERS if shutil.which(NEEDED_PROGRAMS.get(each, "sh"))]


class _Machine(Machine):
    """A peer that has a set-up's sandbox, and not the folder that the tests share."""

    def __init__(self, grid: Grid, python: Path | None, setup: Setup) -> None:
        super().__init__(grid, "peer", python)
        self.trusts_all = not setup.has_sandbox
        self._variables = {"GRID_SHARE": "", "GRID_SANDBOX": "" if setup.has_sandbox else "off"}

    def environment(self, **more: str) -> dict[str, str]:
        return super().environment(**self._variables, **more)


class Runner:
    """Runs programs below a folder. Several threads may use it at once, for different seeds."""

    def __init__(self, peer: Machine, folder: Path, share: Path | None) -> None:
        self._peer, self._folder, self._share = peer, folder, share
        self._c_program = b""
        if C in available_readers():
            compile_c(folder / C_PROGRAM, Path(__file__).with_name("reader.c").read_text())
            self._c_program = (folder / C_PROGRAM).read_bytes()

    def run(self, program: Program) -> tuple[Run, Run]:
        """Return a program's run at home and its run as a job, each in a new project."""
        folder = self._folder / f"seed{program.seed}"
        try:
            return self._at_home(program, folder / "home"), self._as_job(program, folder / "job")
        finally:
            shutil.rmtree(folder, ignore_errors=True)

    def _at_home(self, program: Program, folder: Path) -> Run:
        script, plans = self._prepare(program, folder)
        before, out = scan(folder), ""
        for plan in plans:
            interpreter_words = [sys.executable, "-I", "-S"] if program.kind.is_python else ["sh"]
            out += subprocess.run(
                [*interpreter_words, script, plan, "serially"],
                cwd=folder,
                env=os.environ | {OUTLET: os.devnull},
                input=b"",
                capture_output=True,
                timeout=PATIENCE_S,
                check=True,
            ).stdout.decode()
        return Run(out, before, scan(folder))

    def _as_job(self, program: Program, folder: Path) -> Run:
        script, plans = self._prepare(program, folder)
        outlet = self._share / f"seed{program.seed}" if self._share else Path(os.devnull)
        sent = [path for path, file in program.files.items() if file.is_sent]
        sent += ["steps", *([C_PROGRAM] if (folder / C_PROGRAM).exists() else [])]
        words = [f"--file={path}" for path in sent]
        match program.kind.name:
            case "items":
                words += ["--each-value", ",".join(plans), script]
            case "resumable":
                words += ["--resumable", script, *plans]
            case "command":
                words += ["--", "python" if program.kind.is_python else "sh", script, *plans]
            case _:
                words += [script, *plans]
        before, peer = scan(folder), copy.copy(self._peer)
        peer.folder = folder
        # The timeout only ends a hang, which then counts as a failure that names no file.
        timeout = f"--timeout={PATIENCE_S - 30:.0f}s"
        done = peer("submit", timeout, f"--env={OUTLET}={outlet}", *words)
        exported = outlet.read_bytes() if outlet.is_file() else b""
        return Run(done.out, before, scan(folder), done.status, done.said, exported)

    def _prepare(self, program: Program, folder: Path) -> tuple[str, list[str]]:
        """Create the project. Return its script, and the argument for each run of the script."""

        def add(path: str, content: bytes, mode: int = 0o644, time_s: int = TOOLS_TIME_S) -> None:
            create(folder / path, content)
            os.chmod(folder / path, mode)
            os.utime(folder / path, (time_s, time_s))

        for path, file in program.files.items():
            add(path, interpreter.content(f"old {path}", file.size), file.mode, file.mtime_s)
        codes = [step.code for parts in program.stages for steps in parts for step in steps]
        if any(code.startswith(f"./{C_PROGRAM} ") for code in codes):
            add(C_PROGRAM, self._c_program, 0o755)
        plans = [program.stages]
        if program.kind.name == "items":
            plans = [[[steps]] for steps in program.stages[0]]
        names = [str(number + 1) for number in range(len(plans))]
        for name, stages in zip(names, plans, strict=True):
            text = json.dumps(stages) if program.kind.is_python else _shell_script(stages[0][0])
            add(f"steps/{name}.gz", gzip.compress(text.encode(), mtime=0))
        if not program.kind.is_python:
            add("job.sh", SHELL_DRIVER.encode(), 0o755)
            return "job.sh", names
        call = CALL_WITH_TASKS if program.kind.name == "tasks" else CALL_WITHOUT_TASKS
        add("job.py", Path(driver.__file__).read_bytes() + call.encode())
        return "job.py", names


def _shell_script(steps: list[Step]) -> str:
    lines = [
        f"printf '\\n@@ %s\\n' {shlex.quote(step.code)}; {{ {step.code}; }} || echo failed"
        for step in steps
    ]
    return "\n".join(["export LC_ALL=C", *lines, "echo"])


@contextlib.contextmanager
def started(
    setup: Setup, folder: Path, python: Path | None = None, jobs_max: int = 1
) -> Iterator[Runner]:
    """Start a peer in the new `folder`. `python` has the release to test, if not today's."""
    folder.mkdir()
    share = folder / "share" if setup.has_share else None
    with Grid(folder) as grid:
        grid.stopped_clocks = frozenset(clocks.CLOCKS)
        grid.options = ["--no-discovery"]
        if share:
            share.mkdir()
            grid.options += ["--share", f"{share}:rw"]
        peer = _Machine(grid, python, setup)
        grid.peers.append(peer)
        peer.start(slots=SLOTS * jobs_max)
        yield Runner(peer, folder, share)


def report(setup_name: str, program: Program, job: Run, faults: list[Fault]) -> str:
    """Return a wrong program with its faults, and the end of what `grid submit` has said."""
    heading = f"seed {program.seed} is wrong in the set-up {setup_name}: {program}"
    said = [f"  {line}" for line in job.stderr.splitlines()[-SAID_LINES_MAX:]]
    return "\n".join([heading, *map(str, faults), f"status {job.status}, and on stderr:", *said])
