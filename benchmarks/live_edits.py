"""Measures how edits follow into a shell job, for a Git project of 20,000 files on loopback.

1. The time from a save at home until a program in the shell has printed the new content.
2. The processor time of `grid shell` while nothing changes.
3. The time of a return, which compares all files.
"""

from __future__ import annotations

import argparse
import os
import statistics
import subprocess
import tempfile
import time
from pathlib import Path

import psutil

from tests.e2e.grids import Grid
from tests.e2e.shells.desks import Shell, desk_in, piped

FILES_IN_FOLDER = 20
SAVES = 20
IDLE_S = 20.0
PRINTS = """
import time
last = None
while True:
    if (text := open("edited.txt").read()) != last:
        print(last := text, flush=True)
    time.sleep(0.005)
"""


def make_project(folder: Path, files: int) -> None:
    for number in range(files - 1):
        path = folder / f"src/part{number // FILES_IN_FOLDER}/module{number}.py"
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(f"value = {number}\n" * 20)
    (folder / "edited.txt").write_text("ready")
    subprocess.run(["git", "init", "-q"], cwd=folder, check=True)
    subprocess.run(["git", "add", "."], cwd=folder, check=True)


def save_s(shell: Shell, folder: Path, text: str) -> float:
    """Save by renaming, as many editors do, and return the time until the shell has the text."""
    time.sleep(0.3)
    began_s = time.perf_counter()
    (folder / "edited.txt~").write_text(text)
    (folder / "edited.txt~").replace(folder / "edited.txt")
    shell.see(f"^{text}$")
    return time.perf_counter() - began_s


def main(words: list[str]) -> None:
    """Print the three measurements."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks live-edits", description=__doc__)
    parser.add_argument("--files", type=int, default=20_000)
    files = parser.parse_args(words).files
    # A shell would get all packages of an activated environment.
    os.environ["VIRTUAL_ENV"] = ""
    with tempfile.TemporaryDirectory() as root, Grid(Path(root)) as grid:
        laptop = desk_in(grid).laptop
        make_project(laptop.folder, files)
        with Shell(laptop, "shell", "--", "python", "-c", PRINTS) as shell:
            while b"ready" not in shell.written and shell.process.poll() is None:
                shell.read(1)
            times = [save_s(shell, laptop.folder, f"save{number}") for number in range(SAVES)]
            print(f"a save: {statistics.median(times):.2f} s, at most {max(times):.2f} s")
            process = psutil.Process(shell.process.pid)
            print(f"the idle watch: {process.cpu_percent(IDLE_S):.1f} % of a core")
            began_s = time.perf_counter()
            assert piped(laptop, shell.job, "--", "true").returncode == 0
            print(f"a return: {time.perf_counter() - began_s:.1f} s")
