"""Runs the same programs on the previous release and on today's code, and lists what differs.

    python -m tests.upgrade.compare

It compares four things:

- The signatures, options, exit statuses and JSON formats in the snapshots of `record.py`.
- The status, output and files of each of the release's examples, as a job on two peers.
- What the programs of the script oracle's sample print, with `python job.py` and on two peers.
- The cost of all these, and of the everyday commands. A cost is the processor time of the whole
  machine, because no process accounts for a sandbox that it has killed. Use a quiet machine.

It exits with 1 if anything differs or has grown by half, unless `ACCEPTED` lists it. An addition
is printed but is no difference. Nor is a program of the oracle that only today's code gets right.
"""

from __future__ import annotations

import hashlib
import importlib.metadata
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from fnmatch import fnmatchcase
from functools import partial
from pathlib import Path
from typing import Any

from uv import find_uv_bin

from tests.e2e.scripts.oracle.generator import COPIES
from tests.e2e.scripts.oracle.runs import CURRENT, MODES, Installation, installed, is_available
from tests.e2e.scripts.oracle.search import Search
from tests.e2e.scripts.oracle.seeds import generate
from tests.e2e.scripts.oracle.test_oracle import SEEDS, WIDE_SEEDS
from tests.examples.harness import ONE_THREAD, extra_options, source
from tests.examples.test_examples import left
from tests.program import ROOT
from tests.upgrade import manual, snapshot, tour
from tests.upgrade.releases import COMMITS, PREVIOUS, probe, python_of

ACCEPTED: dict[str, str] = {}
"""Maps a pattern for an intended difference to the words of CHANGELOG.md that announce it."""
CORRECTIONS = "is 'right'", "was 'wrong', is 'told'", "was 'wrong', is 'warned'"
"""The ends of the lines that report a better verdict of the oracle."""
GROWTH_MAX = 1.5
ROUNDS_MAX = 4
"""A program runs at most this often on each side. The first round installs its packages, and the
least cost counts, because noise only adds to it.
"""
QUIET_S = 0.2
QUIET_LOOKS_MAX = 15
LEFT_OUT = "embeddings.py", "torch_checkpoints.py"
"""These examples would install gigabytes for each side. `tests/examples` runs them."""
ORACLE_PACKAGES = "numpy", "pandas"
EVERYDAY = "status", "jobs", "show last", "logs last", "result last", "--help"

Facts = Mapping[str, Any]


def processor_s() -> float:
    """Return the time for which this machine's processors have worked."""
    user, nice, system = map(int, Path("/proc/stat").read_text().split()[1:4])
    return (user + nice + system) / os.sysconf("SC_CLK_TCK")


def await_quiet() -> None:
    """Wait for the work that follows a job, such as starting spare workers. It belongs to that
    job's cost, and would otherwise count for the other side.
    """
    for _ in range(QUIET_LOOKS_MAX):
        began_s = processor_s()
        time.sleep(QUIET_S)
        if processor_s() - began_s < QUIET_S / 4:
            return


def grown(name: str, old_s: float, new_s: float) -> list[str]:
    """Return a line if a cost has grown by half."""
    line = f"{name}: cost {old_s:.2f} processor seconds, and costs {new_s:.2f}"
    return [line] if new_s >= GROWTH_MAX * old_s else []


def changed(name: str, old: Facts, new: Facts) -> list[str]:
    """Return a line for each fact that only one side has, or whose values differ."""
    return [
        f"{name}: {fact}: was {old.get(fact)!r}, is {new.get(fact)!r}"
        for fact in sorted({*old, *new})
        if old.get(fact) != new.get(fact)
    ]


@dataclass
class Side:
    """Runs one program on one installation, and keeps the outcome of each round."""

    installation: Installation
    program: Callable[[Installation], Facts]

    def __post_init__(self) -> None:
        self.rounds: list[Facts] = []
        self.cost_s = float("inf")

    def run(self) -> None:
        began_s = processor_s()
        self.rounds.append(self.program(self.installation))
        await_quiet()
        self.cost_s = min(self.cost_s, processor_s() - began_s)


def compare(name: str, old: Side, new: Side, rounds_min: int = 2) -> list[str]:
    """Run a program on both sides until their costs agree, and return their differences.

    A fact that varies between the release's own rounds, such as a printed duration, is left out.
    """
    for number in range(1, ROUNDS_MAX + 1):
        old.run()
        new.run()
        if number >= rounds_min and not grown(name, old.cost_s, new.cost_s):
            break
    facts = {fact for each in (*old.rounds, *new.rounds) for fact in each}
    steady = [fact for fact in facts if len({each.get(fact) for each in old.rounds}) == 1]
    varying = f"; these vary in the release too: {sorted(facts.difference(steady))}"
    print(f"{name}: {old.cost_s:.2f} and {new.cost_s:.2f} s", end="")
    print(varying if len(steady) < len(facts) else "", flush=True)
    was, now = ({fact: side.rounds[-1].get(fact) for fact in steady} for side in (old, new))
    return changed(name, was, now) + grown(name, old.cost_s, new.cost_s)


def examples_of_release(folder: Path) -> Path:
    """Unpack the previous release's examples below `folder`. Today's may need today's features."""
    git = ["git", "-C", str(ROOT), "archive", COMMITS[PREVIOUS], "examples"]
    subprocess.run(["tar", "-x", "-C", folder], input=subprocess.check_output(git), check=True)
    return folder / "examples"


def example(examples: Path, script: str, installation: Installation) -> Facts:
    """Submit an example. Return its status, each line that it prints, and its files' hashes."""
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name, "examples")
        shutil.copytree(examples, folder)
        (folder / script).write_text(source(script, examples))
        before = left(folder)
        run = installation.grid(
            "submit", *extra_options(script), *ONE_THREAD, script, folder=folder
        )
        files = {path: data for path, data in left(folder).items() if before.get(path) != data}
    if run.status:
        print(f"{script} exits with {run.status} on {installation.bin}: {run.err[-500:]}")
    return {
        "status": run.status,
        **{f"line {number}": line for number, line in enumerate(run.out.splitlines(), 1)},
        **{path: hashlib.sha256(data).hexdigest()[:12] for path, data in files.items()},
    }


def command(line: str, installation: Installation) -> Facts:
    """Run a command ten times, since the system counts processor time in coarse ticks."""
    return {"status": max(installation.grid(*line.split()).status for _ in range(10))}


def oracle(mode: str, installation: Installation) -> Facts:
    """Return how each program of the oracle's sample compares with its serial run."""
    programs = [generate(seed).without(COPIES) for seed in (*SEEDS, *WIDE_SEEDS)]
    programs = [each for each in programs if all(map(is_available, each.needs))]
    results = Search(installation, mode).check(programs, parallel=2)
    return {f"seed {result.program.seed}": result.verdict for result in results}


def interface(python: Path, folder: Path) -> Facts:
    """Return all facts about an installation's interface."""
    offered = probe("interface", python)
    folder.mkdir()
    os.environ["GRID_SHARE"] = f"{folder}:rw"
    answers = tour.take(folder, {fact.split()[1] for fact in offered["commands"]}, python)
    del os.environ["GRID_SHARE"]
    return {**offered["api"], **offered["commands"], **answers}


def differences(python: Path, folder: Path) -> Iterator[str]:
    """Yield the differences between the release with this Python and today's code."""
    was, now = interface(python, folder / "old"), interface(Path(sys.executable), folder / "new")
    print("added:", *sorted(now.keys() - was.keys()), sep="\n  ", flush=True)
    recorded = snapshot.load("api") | snapshot.load("commands") | snapshot.load("answers")
    promised = {fact: value for fact, value in was.items() if fact in recorded}
    steps = manual.announced((ROOT / "CHANGELOG.md").read_text())
    yield from snapshot.broken(snapshot.without_announced(promised, now, steps), now)
    examples = examples_of_release(folder)
    scripts = sorted({path.name for path in examples.glob("*.py")}.difference(LEFT_OUT))
    programs = {each: partial(example, examples, each) for each in (*scripts, "project/main.py")}
    programs |= {f"grid {line}": partial(command, line) for line in EVERYDAY}
    with installed(python.parent) as old, installed(CURRENT) as new:
        old.start_peers()
        new.start_peers()
        for name, program in programs.items():
            yield from compare(name, Side(old, program), Side(new, program))
        for mode in MODES:
            sides = (Side(each, partial(oracle, mode)) for each in (old, new))
            for line in compare(f"oracle, {mode}", *sides, rounds_min=1):
                if line.endswith(CORRECTIONS):
                    print(f"corrected: {line}")
                else:
                    yield line


def main() -> int:
    # A shell makes its background jobs ignore SIGINT, with which the tour ends `grid ui`.
    signal.signal(signal.SIGINT, signal.default_int_handler)
    with tempfile.TemporaryDirectory() as name:
        python = python_of(PREVIOUS, Path(name))
        packages = [f"{each}=={importlib.metadata.version(each)}" for each in ORACLE_PACKAGES]
        subprocess.run([find_uv_bin(), "pip", "install", "-qp", python, *packages], check=True)
        found = [*differences(python, Path(name))]
    unaccepted = [line for line in found if not any(fnmatchcase(line, each) for each in ACCEPTED)]
    print(f"\n{len(found)} differences from {PREVIOUS}, of which {len(unaccepted)} are new:")
    for line in found:
        print(" ", line, "" if line in unaccepted else "(accepted)")
    if unaccepted:
        print("Fix each new one, or announce it in CHANGELOG.md and add it to ACCEPTED.")
    return 1 if unaccepted else 0


if __name__ == "__main__":
    sys.exit(main())
