"""Runs the oracle for a range of seeds, and exits with status 1 if the grid breaks a rule."""

from __future__ import annotations

import argparse
import contextlib
import os
import signal
import sys
import time
from collections import Counter
from pathlib import Path

from tests.e2e.grids import tree
from tests.e2e.scripts.oracle.comparison import VERDICTS
from tests.e2e.scripts.oracle.generator import COPIES
from tests.e2e.scripts.oracle.programs import write
from tests.e2e.scripts.oracle.runs import CURRENT, MODES, installed, is_available
from tests.e2e.scripts.oracle.search import PROGRAMS_PER_JOB, WARNED_SHARE_MAX, Result, Search
from tests.e2e.scripts.oracle.seeds import generate


def seed_list(text: str) -> list[int]:
    """Return the seeds in a text such as "1..20,35"."""
    ranges = (part.partition("..") for part in text.split(","))
    return [seed for first, _, last in ranges for seed in range(int(first), int(last or first) + 1)]


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m tests.e2e.scripts.oracle", description=__doc__)
    add = parser.add_argument
    add("--seeds", type=seed_list, default="1..100", metavar="FIRST..LAST,...")
    add("--mode", choices=[*MODES, "both"], default="both", help="python job.py, or two peers")
    add("--bin", type=Path, default=CURRENT, metavar="DIR", help="test this installation")
    add("--earlier", type=Path, nargs="+", default=[], metavar="DIR", help="earlier releases")
    add("--show", type=int, metavar="SEED", help="print a program, and run nothing")
    add("--save", type=Path, metavar="DIR", help="write the faulty programs into this folder")
    add("--reports", type=int, default=5, metavar="N", help="explain N faulty programs per mode")
    add("--verbose", action="store_true", help="explain every program that isn't plainly right")
    add("--shrink", action="store_true", help="shorten and print the programs that are explained")
    add("--without", nargs="+", default=[], metavar="KIND", help="drop these kinds of call")
    add("--with-copies", action="store_true", help="test the identity of arguments and results")
    add("--per-job", type=int, default=PROGRAMS_PER_JOB, metavar="N", help="programs in one job")
    add("--parallel", type=int, default=2, metavar="N", help="run N jobs at once")
    arguments = parser.parse_args()
    if not arguments.with_copies:
        arguments.without += COPIES
    return arguments


def check(arguments: argparse.Namespace, search: Search) -> tuple[str, bool]:
    """Check the seeds in one mode. Return the summary, and whether all rules were kept."""
    programs = [generate(seed).without(arguments.without) for seed in arguments.seeds]
    if missing := {need for each in programs for need in each.needs if not is_available(need)}:
        programs = [each for each in programs if not each.needs & missing]
        left_out = len(arguments.seeds) - len(programs)
        print(f"left out {left_out} programs that need {' or '.join(sorted(missing))}")
    began_s, results, faults = time.monotonic(), [], 0
    for result in search.check(programs, arguments.per_job, arguments.parallel):
        results.append(result)
        is_faulty = result.verdict in ("regressed", "wrong")
        faults += is_faulty
        shown = result
        if is_faulty and faults <= arguments.reports:
            shown = search.shrink(result) if arguments.shrink else result
            print(f"{shown}\n{shown.program}" if arguments.shrink else shown, flush=True)
        elif arguments.verbose and result.verdict != "right":
            print(result, flush=True)
        if is_faulty and arguments.save:
            folder = arguments.save / f"{result.program.seed}-{result.mode}"
            write(shown.company or [shown.program], folder, on_peers=result.mode == "peers")
            (folder / "report.txt").write_text(f"{shown}\n")
    counts = Counter(result.verdict for result in results)
    share = counts["warned"] / max(counts["right"] + counts["warned"], 1)
    title = (
        f"{search.mode}: {', '.join(f'{counts[each]} {each}' for each in VERDICTS)}; "
        f"{share:.1%} of the right ones got a warning ({time.monotonic() - began_s:.0f} s)"
    )
    return "\n".join([title, *by_kind(results)]), not faults and share <= WARNED_SHARE_MAX


def by_kind(results: list[Result]) -> list[str]:
    """Return a line for each kind of outcome other than "right", with its first seeds."""
    seeds: dict[str, list[int]] = {}
    for result in results:
        kind = result.verdict
        if result.judgement.differences:
            kind += f" {result.judgement.worst.symptom} ({result.judgement.worst.kind})"
        if result.company:
            kind += ", only in a shared job"
        if result.verdict == "wrong" and result.right_on:
            kind += ", right earlier"
        seeds.setdefault(kind, []).append(result.program.seed)
    seeds.pop("right", None)
    return [
        f"  {len(found):4} {kind}: {','.join(map(str, sorted(found)[:10]))}"
        for kind, found in sorted(seeds.items())
    ]


def end(number: int, _frame: object) -> None:
    """Kill the peers and jobs that this process has started, and exit."""
    for each in signal.SIGINT, signal.SIGTERM:
        signal.signal(each, signal.SIG_IGN)
    for descendant in tree(os.getpid())[1:]:
        descendant.send(signal.SIGKILL)
    sys.exit(128 + number)


def main() -> int:
    arguments = parse_arguments()
    if arguments.show is not None:
        print(generate(arguments.show).without(arguments.without))
        return 0
    for number in signal.SIGINT, signal.SIGTERM:
        signal.signal(number, end)
    with contextlib.ExitStack() as stack:
        current, *earlier = (
            stack.enter_context(installed(path)) for path in [arguments.bin, *arguments.earlier]
        )
        modes = MODES if arguments.mode == "both" else [arguments.mode]
        outcomes = [check(arguments, Search(current, mode, earlier)) for mode in modes]
    print("\n".join(summary for summary, _ in outcomes))
    return 0 if all(is_kept for _, is_kept in outcomes) else 1


if __name__ == "__main__":
    sys.exit(main())
