"""Runs the oracle for a range of seeds, and exits with status 1 if any of them breaks a rule."""

from __future__ import annotations

import argparse
import multiprocessing
import signal
import sys
import time
from functools import partial
from pathlib import Path

from tests.e2e.resuming.oracle.__main__ import end, seed_range
from tests.e2e.transfers.oracle import one_process, real_peers
from tests.e2e.transfers.oracle.draws import draw, with_cuts
from tests.e2e.transfers.oracle.referee import Outcome


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog=f"python -m {__package__}", description=__doc__)
    add = parser.add_argument
    add("--seeds", type=seed_range, default="1..200", metavar="FIRST..LAST")
    add("--peers", action="store_true", help="use real peers and the real command line")
    add("--release", default="", metavar="BIN", help="use real peers of the release in BIN")
    add("--no-cuts", action="store_true", help="interrupt no transfer")
    add("--jobs", type=int, default=1, metavar="N", help="run N seeds at once")
    add("--reports", type=int, default=1, metavar="N", help="explain N seeds of each broken rule")
    add("--show", action="store_true", help="print the trace of every seed")
    return parser.parse_args()


def check(arguments: argparse.Namespace, seed: int) -> Outcome:
    scenario = draw(seed) if arguments.no_cuts else with_cuts(draw(seed))
    if arguments.release:
        return real_peers.check(scenario, Path(arguments.release, "python").absolute())
    return (real_peers if arguments.peers else one_process).check(scenario)


def main() -> int:
    arguments = parse_arguments()
    for number in signal.SIGINT, signal.SIGTERM:
        signal.signal(number, end)
    began_s = time.monotonic()
    wrong: dict[str, list[int]] = {}
    with multiprocessing.get_context("fork").Pool(arguments.jobs) as pool:
        for outcome in pool.imap(partial(check, arguments), arguments.seeds):
            rule = outcome.broken_rule
            if rule:
                wrong.setdefault(rule, []).append(outcome.seed)
            if arguments.show or (rule and len(wrong[rule]) <= arguments.reports):
                print(outcome, end="\n\n", flush=True)
        pool.close()
        pool.join()
    count = sum(map(len, wrong.values()))
    print(
        f"{len(arguments.seeds) - count} right, {count} wrong ({time.monotonic() - began_s:.0f} s)"
    )
    for rule, seeds in wrong.items():
        print(f"  {len(seeds):4} {rule}, as with the seeds {seeds[:12]}")
    return 1 if wrong else 0


if __name__ == "__main__":
    sys.exit(main())
