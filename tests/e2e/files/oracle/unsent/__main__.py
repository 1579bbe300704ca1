"""Runs the oracle for unsent files, and exits with status 1 if any program is wrong."""

from __future__ import annotations

import argparse
import os
import signal
import sys
import tempfile
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from tests.e2e.files.oracle.__main__ import end, seed_range
from tests.e2e.files.oracle.runs import UMASK
from tests.e2e.files.oracle.unsent import referee, runs
from tests.e2e.files.oracle.unsent.generator import Program, generate
from tests.e2e.files.oracle.unsent.operations import READERS
from tests.e2e.files.oracle.unsent.runs import SETUPS


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog=f"python -m {__package__}", description=__doc__)
    add = parser.add_argument
    add("--setup", nargs="+", choices=SETUPS, default=list(SETUPS))
    add("--seeds", type=seed_range, default="1..100", metavar="FIRST..LAST")
    add("--release", type=Path, metavar="BIN", help="test the release of the Python in BIN")
    add("--send-all", action="store_true", help="send every file, so that no job may fail")
    add("--reports", type=int, default=3, metavar="N", help="print N wrong programs per set-up")
    add("--show", action="store_true", help="print the programs, and run nothing")
    add("--parallel", type=int, default=3, metavar="N", help="run N jobs at once")
    return parser.parse_args()


def check(arguments: argparse.Namespace, programs: list[Program], folder: Path, name: str) -> int:
    """Run the programs in one set-up, print a summary, and return the number of wrong ones."""
    if why := SETUPS[name].why_unavailable():
        print(f"{name}: skipped, because {why}")
        return 0
    python = (arguments.release / "python").absolute() if arguments.release else None
    verdicts: Counter[str] = Counter()
    wrong: dict[str, list[int]] = {}
    began_s = time.monotonic()
    with (
        runs.started(SETUPS[name], folder / name, python, arguments.parallel) as runner,
        ThreadPoolExecutor(arguments.parallel) as pool,
    ):
        for program, (home, job) in zip(programs, pool.map(runner.run, programs), strict=True):
            faults = referee.judge(program.needs, home, job)
            verdicts[referee.verdict(job, faults)] += 1
            if faults:
                wrong.setdefault(faults[0].kind, []).append(program.seed)
                if verdicts["wrong"] <= arguments.reports:
                    print(runs.report(name, program, job, faults), end="\n\n", flush=True)
    counts = ", ".join(f"{verdicts[each]} {each}" for each in ("exact", "stopped", "wrong"))
    print(f"{name}: {counts} in {time.monotonic() - began_s:.0f} s", flush=True)
    for kind, seeds in wrong.items():
        print(f"  {len(seeds):4} {kind}, as with the seeds {seeds[:12]}", flush=True)
    return verdicts["wrong"]


def main() -> int:
    arguments = parse_arguments()
    readers = runs.available_readers()
    if missing := [each for each in READERS if each not in readers]:
        print(f"the shell takes the steps of these readers: {', '.join(missing)}")
    programs = [generate(seed, readers) for seed in arguments.seeds]
    if arguments.send_all:
        programs = [program.with_all_files_sent() for program in programs]
    if arguments.show:
        print("\n\n".join(f"seed {program.seed}: {program}" for program in programs))
        return 0
    os.umask(UMASK)
    for number in signal.SIGINT, signal.SIGTERM:
        signal.signal(number, end)
    with tempfile.TemporaryDirectory(prefix="oracle-") as folder:
        wrong_counts = [check(arguments, programs, Path(folder), name) for name in arguments.setup]
    return 1 if any(wrong_counts) else 0


if __name__ == "__main__":
    sys.exit(main())
