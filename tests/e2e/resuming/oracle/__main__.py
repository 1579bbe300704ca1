"""Runs the oracle for a range of seeds, and exits with status 1 if any of them is wrong."""

from __future__ import annotations

import argparse
import multiprocessing
import os
import signal
import sys
import time
from collections import Counter
from functools import partial
from pathlib import Path

from tests.e2e.resuming.oracle.draws import LIMITS, draw
from tests.e2e.resuming.oracle.referee import Outcome

NAME = "tests.e2e.resuming.oracle"
IN_RELEASE = f"""import runpy, sys
sys.path.append({str(Path(__file__).resolve().parents[4])!r})
sys.argv.append("--release=")
runpy.run_module({NAME!r}, run_name="__main__", alter_sys=True)"""
"""Runs this command with another Python. The checkout comes last, so it supplies only `tests`."""
REPORT_LINES = 40


def seed_range(text: str) -> range:
    first, _, last = text.partition("..")
    return range(int(first), int(last or first) + 1)


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog=f"python -m {NAME}", description=__doc__)
    add = parser.add_argument
    add("--seeds", type=seed_range, default="1..200", metavar="FIRST..LAST")
    add("--peers", action="store_true", help="use real peers instead of the mock clock")
    add("--jobs", type=int, default=1, metavar="N", help="run N seeds at once")
    add("--release", default="", metavar="BIN", help="test the release of the Python in BIN")
    add("--limit", choices=LIMITS, default="", help="draw a case that the property excludes")
    add("--reports", type=int, default=3, metavar="N", help="explain N wrong seeds")
    add("--show", action="store_true", help="print the whole trace of every seed")
    return parser.parse_args()


def check(arguments: argparse.Namespace, seed: int) -> Outcome:
    scenario = draw(seed, is_short=arguments.peers, limit=arguments.limit)
    # The imports are late, because they must wait for the right Python. An earlier release's
    # environment also lacks the packages that `real_peers` needs.
    if not arguments.peers:
        from tests.e2e.resuming.oracle import mock_clock

        return mock_clock.check(scenario)
    from tests.e2e.resuming.oracle import real_peers

    python = Path(arguments.release, "python").absolute() if arguments.release else None
    return real_peers.check(scenario, python)


def end(number: int, _frame: object) -> None:
    """Exit by an exception, so that the peers are killed and the folders are removed."""
    for each in signal.SIGINT, signal.SIGTERM:
        signal.signal(each, signal.SIG_IGN)
    sys.exit(128 + number)


def main() -> int:
    arguments = parse_arguments()
    if arguments.release and not arguments.peers:
        python = str(Path(arguments.release, "python"))
        os.execv(python, [python, "-I", "-c", IN_RELEASE, *sys.argv[1:]])
    for number in signal.SIGINT, signal.SIGTERM:
        signal.signal(number, end)
    began_s = time.monotonic()
    verdicts: Counter[str] = Counter()
    wrong: dict[str, list[int]] = {}
    with multiprocessing.get_context("fork").Pool(arguments.jobs) as pool:
        for outcome in pool.imap(partial(check, arguments), arguments.seeds):
            verdicts[outcome.verdict] += 1
            if outcome.kind:
                wrong.setdefault(outcome.kind, []).append(outcome.scenario.seed)
            if arguments.show:
                print(outcome, end="\n\n", flush=True)
            elif outcome.kind and verdicts["wrong"] <= arguments.reports:
                print(outcome._replace(trace=outcome.trace[-REPORT_LINES:]), end="\n\n", flush=True)
        pool.close()
        pool.join()
    counts = ", ".join(f"{verdicts[each]} {each}" for each in ("exact", "excused", "wrong"))
    print(f"{counts} ({time.monotonic() - began_s:.0f} s)")
    for kind, seeds in wrong.items():
        print(f"  {len(seeds):4} {kind}, as with the seeds {seeds[:12]}")
    return 1 if wrong else 0


if __name__ == "__main__":
    sys.exit(main())
