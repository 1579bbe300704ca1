"""Runs the oracle for a range of seeds, and exits with status 1 if any program is wrong."""

from __future__ import annotations

import argparse
import contextlib
import os
import signal
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

from tests.e2e.files.oracle import runs, setups, thresholds
from tests.e2e.files.oracle.generator import BLOCK_SEEDS, STYLES, generate
from tests.e2e.files.oracle.search import Search
from tests.e2e.files.oracle.setups import SETUPS
from tests.e2e.grids import tree

SPIN = "import os, sys\nwhile os.getppid() == int(sys.argv[1]): sum(range(100_000))"
"""A program that keeps a core busy. It ends by itself if its parent is killed."""


def seed_range(text: str) -> range:
    first, _, last = text.partition("..")
    return range(int(first), int(last or first) + 1)


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m tests.e2e.files.oracle", description=__doc__)
    add = parser.add_argument
    add("--setup", choices=[*SETUPS, "all"], default="all")
    add(
        "--seeds", type=seed_range, default=f"1..{len(STYLES) * BLOCK_SEEDS}", metavar="FIRST..LAST"
    )
    add("--reports", type=int, default=3, metavar="N", help="explain N wrong programs per set-up")
    add("--shrink", action="store_true", help="drop the steps that a report doesn't need")
    add("--differences", action="store_true", help="print every wrong program's differences")
    add("--show", action="store_true", help="print the programs, and run nothing")
    add("--parallel", type=int, default=3, metavar="N", help="run N set-ups at once")
    add("--slots", type=int, default=2, metavar="N", help="give the helping peer N slots")
    add("--busy", action="store_true", help="keep all cores busy with other processes")
    return parser.parse_args()


def check(arguments: argparse.Namespace, folder: Path, name: str) -> tuple[str, int]:
    """Check the seeds in one set-up. Return its summary and the number of wrong programs."""
    setup = SETUPS[name]
    if why := setup.why_unavailable():
        return f"{name}: skipped, because {why}", 0
    verdicts: Counter[str] = Counter()
    wrong: dict[str, list[int]] = {}
    with setups.started(setup, folder / "product", folder / name, arguments.slots) as peer:
        search, began_s = Search(setup, peer, folder / name), time.monotonic()
        for result in search.check(arguments.seeds):
            verdicts[result.judgement.verdict] += 1
            if not (differences := result.judgement.differences):
                continue
            wrong.setdefault(differences[0].kind, []).append(result.program.seed)
            if verdicts["wrong"] <= arguments.reports:
                print(search.report(result, arguments.shrink), end="\n\n", flush=True)
            elif arguments.differences:
                lines = [f"seed {result.program.seed} in {name}:", *map(str, differences)]
                print("\n".join(lines), end="\n\n", flush=True)
        rate = verdicts.total() / (time.monotonic() - began_s)
    counts = ", ".join(f"{verdicts[each]} {each}" for each in ("exact", "told", "wrong"))
    lines = [f"{name}: {counts} ({search.job_count} jobs, {rate:.1f} programs per second)"]
    for kind, seeds in wrong.items():
        lines.append(f"  {len(seeds):4} {kind}, as with the seeds {sorted(seeds)[:8]}")
    return "\n".join(lines), verdicts["wrong"]


@contextlib.contextmanager
def busy_cores() -> Iterator[None]:
    """Keep each core busy with a child process. Paused calls then wait longer for their answers."""
    command = [sys.executable, "-I", "-S", "-c", SPIN, str(os.getpid())]
    with contextlib.ExitStack() as stack:
        for _ in range(os.cpu_count() or 1):
            child = stack.enter_context(subprocess.Popen(command))
            stack.callback(child.kill)
        yield


def end(number: int, _frame: object) -> None:
    """Kill the peers, whose own sessions no signal reaches, and exit. The threads then fail."""
    for each in signal.SIGINT, signal.SIGTERM:
        signal.signal(each, signal.SIG_IGN)
    for descendant in tree(os.getpid())[1:]:
        descendant.send(signal.SIGKILL)
    sys.exit(128 + number)


def main() -> int:
    arguments = parse_arguments()
    names = list(SETUPS) if arguments.setup == "all" else [arguments.setup]
    if arguments.show:
        for name in names:
            for seed in arguments.seeds:
                print(f"seed {seed} in the set-up {name}\n{generate(seed, SETUPS[name])}\n")
        return 0
    os.umask(runs.UMASK)
    for number in signal.SIGINT, signal.SIGTERM:
        signal.signal(number, end)
    with tempfile.TemporaryDirectory(prefix="oracle-") as folder:
        thresholds.install(Path(folder, "product"))
        load = busy_cores() if arguments.busy else contextlib.nullcontext()
        with load, ThreadPoolExecutor(arguments.parallel) as pool:
            outcomes = list(pool.map(partial(check, arguments, Path(folder)), names))
    print("\n".join(summary for summary, _ in outcomes))
    return 1 if any(wrong_count for _, wrong_count in outcomes) else 0


if __name__ == "__main__":
    sys.exit(main())
