"""Measures how much later than under plain Python a program ends when it is submitted again.

A laptop that takes no work submits five projects to a workstation, both real peers on loopback.
Each project is submitted once, and then three times more after an edit of its script's last line.
The unit is the time of `python -c "import numpy, pandas"` in the same run.

The timeline gives the seconds from the typed command until the job is accepted, until the script's
first line runs, until its last line runs, and until the command has ended.
"""

from __future__ import annotations

import argparse
import importlib.util
import os
import random
import resource
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

from tests.doubles.packages import serve, wheel
from tests.e2e.grids import Grid, Peer
from tests.program import PROGRAM

MODES = {"script": [], "resumable": ["--resumable"], "as-is": ["--as-is"]}
EDITS = 3
SCRIPT = 'import time\nprint("began", time.time())\n{text}\nprint("ended", time.time(), {edit})\n'


class Project(NamedTuple):
    """The text of a project's script, and the options that it needs."""

    text: str
    options: tuple[str, ...] = ()


def small(folder: Path, scale: int, index: str) -> Project:
    """Make a script that imports NumPy."""
    return Project("import numpy\nprint(numpy.arange(10).sum())")


def modules(folder: Path, scale: int, index: str) -> Project:
    """Make a package of 400 modules with 40 functions each."""
    numbers = range(400 * scale)
    (folder / "lib").mkdir()
    (folder / "lib/__init__.py").write_text("".join(f"from . import part{n}\n" for n in numbers))
    for number in numbers:
        functions = (
            f"def step{step}(frame, scale={step}):\n    total = frame.sum() * scale\n"
            f"    return numpy.sqrt(total) + {number}\n\n"
            for step in range(40)
        )
        (folder / f"lib/part{number}.py").write_text("import numpy\n\n" + "".join(functions))
    return Project("import lib, pandas\nprint(lib.part7.step3(pandas.Series([1, 2])))")


def files(folder: Path, scale: int, index: str) -> Project:
    """Make a data folder of 20,000 files of 1 KiB."""
    for number in range(20_000 * scale):
        path = folder / f"data/class{number % 100}/image{number}.bin"
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(number.to_bytes(4, "big") * 256)
    counts = "import os\nprint(sum(len(names) for _, _, names in os.walk('data')))"
    return Project(counts, ("--file", "data"))


def large_wheel(folder: Path, scale: int, index: str) -> Project:
    """Make a requirement on a wheel of 5,000 files and 100 MB, from an index other than PyPI."""
    rng = random.Random(1)
    contents = {f"kernels/{number}.bin": rng.randbytes(10_000).hex() for number in range(5_000)}
    wheel(folder.parent / "index", "large", files=contents)
    (folder / "requirements.txt").write_text(f"--index-url {index}\nlarge==1.0\n")
    return Project("", ("-r", "requirements.txt"))


def library(folder: Path, scale: int, index: str) -> Project:
    """Make a checkout of the library Rich, with an example that uses it."""
    spec = importlib.util.find_spec("rich")
    assert spec is not None
    assert spec.origin is not None
    ignore = shutil.ignore_patterns("__pycache__")
    shutil.copytree(Path(spec.origin).parent, folder / "rich", ignore=ignore)
    subprocess.run("git init -q && git add .", shell=True, cwd=folder, check=True)
    return Project("import rich.table\nrich.print(rich.table.Table('a', 'b'))")


PROJECTS: dict[str, Callable[[Path, int, str], Project]] = {
    each.__name__: each for each in (small, modules, files, large_wheel, library)
}


def seconds(command: list[str], folder: Path | None = None) -> float:
    """Return the time that a command takes."""
    began_s = time.monotonic()
    subprocess.run(command, cwd=folder, check=True, capture_output=True)
    return time.monotonic() - began_s


def submit(laptop: Peer, folder: Path, options: list[str]) -> list[float]:
    """Return one submission's timeline, followed by the command's processor time."""
    command = [*PROGRAM, "submit", *options, "train.py"]
    environment = laptop.environment(XDG_CACHE_HOME=f"{laptop.home}.cache")
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    typed_s = time.time()
    pipes = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
    moments = {}
    with subprocess.Popen(command, cwd=folder, env=environment, text=True, **pipes) as process:
        for line in process.stdout or ():
            first, *rest = line.split() or [""]
            if first in ("job", "began", "ended"):
                moments.setdefault(first, time.time() if first == "job" else float(rest[0]))
    assert process.returncode == 0, line
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    timeline = [moments["job"], moments["began"], moments["ended"], time.time()]
    return [*(each - typed_s for each in timeline), sum(after[:2]) - sum(before[:2])]


def measure(laptop: Peer, folder: Path, project: Project, mode: str, unit_s: float) -> str:
    """Return a row of the table."""
    rounds = []
    for edit in range(1 + EDITS):
        (folder / "train.py").write_text(SCRIPT.format(text=project.text, edit=edit))
        plain_s = seconds([sys.executable, "train.py"], folder)
        rounds.append([plain_s, *submit(laptop, folder, [*MODES[mode], *project.options])])
    plain_s, *timeline, cpu_s = map(statistics.median, zip(*rounds[1:], strict=True))
    added = (timeline[-1] - plain_s) / unit_s
    moments = ", ".join(f"{each:.2f}" for each in timeline)
    first_s = rounds[0][-2]
    return f"{plain_s:.2f} | {moments} | {added:.1f} | {cpu_s:.2f} | {first_s:.1f}"


def main(words: list[str]) -> None:
    """Print a row for each project and mode."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks resubmitting", description=__doc__)
    parser.add_argument("--projects", nargs="+", choices=PROJECTS, default=PROJECTS)
    parser.add_argument("--modes", nargs="+", choices=MODES, default=MODES)
    parser.add_argument("--scale", type=int, default=1, help="multiplies the modules and files")
    arguments = parser.parse_args(words)
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
    with (
        tempfile.TemporaryDirectory() as root,
        Grid(Path(root)) as grid,
        serve(Path(root, "index")) as index,
    ):
        laptop = grid.home().start("--no-work")
        grid.home().start(laptop("invite", "--same-owner", "--json").json["invite"], slots=2)
        imports = [sys.executable, "-c", "import numpy, pandas"]
        unit_s = statistics.median(seconds(imports) for _ in range(7))
        print(f"The unit is {unit_s:.2f} s.")
        print("project | mode | plain | timeline | units added | processor | first run")
        for name in arguments.projects:
            (folder := Path(root, name)).mkdir()
            project = PROJECTS[name](folder, arguments.scale, index.url)
            for mode in arguments.modes:
                row = measure(laptop, folder, project, mode, unit_s)
                print(f"{name} | {mode} | {row}", flush=True)
