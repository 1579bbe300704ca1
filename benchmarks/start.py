"""Measures the processor time of short commands, as a multiple of that of `python -c pass`.

    python -m benchmarks start
    # Compare with another installation:
    python -m benchmarks start --beside ../other/.venv/bin

Each installation talks to a peer of its own, which has run one job. The commands alternate, and the
least time of all rounds counts, because other load can only add to it. The peer's time is left out.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path

BASE = ("python", "-c", "pass")
LINES = (
    BASE,
    ("python", "-c", "import grid"),
    ("grid", "--help"),
    ("grid", "status"),
    ("grid", "jobs"),
    ("grid", "logs"),
    ("grid", "wait"),
    ("grid", "submit", "job.py"),
)


def processor_s(programs: Path, line: Sequence[str], folder: Path) -> float:
    """Run a command, and return its processor time. Raises RuntimeError if it fails."""
    process = subprocess.Popen(
        [programs / line[0], *line[1:]],
        stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL,
        cwd=folder, env=environment(folder),
    )  # fmt: skip
    _, process.returncode, used = os.wait4(process.pid, 0)
    if process.returncode:
        raise RuntimeError(f"{' '.join(line)} in {programs} failed")
    return used.ru_utime + used.ru_stime


def environment(folder: Path) -> dict[str, str]:
    """Return the variables for a command, which may keep its bytecode as it does for users."""
    return {**os.environ, "GRID_HOME": str(folder / "home"), "PYTHONDONTWRITEBYTECODE": ""}


@contextlib.contextmanager
def peer(programs: Path) -> Iterator[Path]:
    """Run a peer that has finished a job, and yield the folder in which to run commands."""
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        (folder / "job.py").write_text("print('hello')\n")
        command = [programs / "grid", "join", "--json", "--listen", "127.0.0.1:0", "--no-discovery"]
        with subprocess.Popen(
            command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, env=environment(folder)
        ) as process:
            try:
                next(line for line in process.stdout if b'"ready"' in line)
                processor_s(programs, LINES[-1], folder)
                yield folder
            finally:
                process.terminate()


def main(arguments: Sequence[str] | None = None) -> None:
    """Entry point."""
    form = argparse.RawDescriptionHelpFormatter
    parser = argparse.ArgumentParser(
        "python -m benchmarks start", description=__doc__, formatter_class=form
    )
    parser.add_argument("--rounds", type=int, default=7, help="default 7")
    parser.add_argument(
        "--beside", type=Path, metavar="FOLDER", help="the folder of another `grid` and `python`"
    )
    options = parser.parse_args(arguments)
    others = [options.beside.absolute()] if options.beside else []
    times: dict[tuple[Path, Sequence[str]], list[float]] = {}
    with contextlib.ExitStack() as stack:
        folders = {
            each: stack.enter_context(peer(each)) for each in (Path(sys.executable).parent, *others)
        }
        for line in LINES * options.rounds:
            for programs, folder in folders.items():
                times.setdefault((programs, line), []).append(processor_s(programs, line, folder))
    print(
        f"{'':24}{'ms':>8}{'/ pass':>8}" + f"{'beside':>8}{'/ pass':>8}{'ratio':>8}" * len(others)
    )
    for line in LINES:
        least = [(min(times[each, line]), min(times[each, BASE])) for each in folders]
        cells = "".join(f"{1e3 * used_s:8.0f}{used_s / base_s:8.1f}" for used_s, base_s in least)
        ratio = f"{least[0][0] / least[1][0]:8.2f}" if others else ""
        print(f"{' '.join(line):24}{cells}{ratio}")
