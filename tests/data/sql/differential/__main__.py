"""The command that runs a range of cases. It exits with 1 if any is different or fails."""

from __future__ import annotations

import argparse
import shutil
import sys
import tempfile
import time
from collections import Counter
from pathlib import Path

from tests.data.sql.differential import cases


def seed_range(text: str) -> range:
    first, _, last = text.partition("..")
    return range(int(first), int(last or first) + 1)


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.data.sql.differential")
    parser.add_argument("--seeds", type=seed_range, default="1..1000", help="N, or FIRST..LAST")
    parser.add_argument("--refusals", action="store_true", help="also print each refused query")
    options = parser.parse_args()
    folder, start = Path(tempfile.mkdtemp(prefix="differential-")), time.process_time()
    verdicts, reasons = Counter(), Counter()
    for outcome in cases.outcomes(options.seeds, folder):
        verdicts[outcome.verdict] += 1
        reasons[outcome.verdict, outcome.reason] += 1
        is_wrong = outcome.verdict in (cases.DIFFERENT, cases.FAILED)
        if is_wrong or (options.refusals and outcome.verdict != cases.EQUAL):
            print(outcome.report, flush=True)
    print(f"{len(options.seeds)} cases in {time.process_time() - start:.0f} s of CPU time")
    for verdict in (
        cases.EQUAL,
        cases.REFUSED,
        cases.NO_REFERENCE,
        cases.DIFFERENT,
        cases.FAILED,
    ):
        print(f"{verdicts[verdict]:6} {verdict}")
        for (its, reason), count in reasons.most_common():
            if its == verdict and reason:
                print(f"{count:12} {reason}")
    if verdicts[cases.DIFFERENT] or verdicts[cases.FAILED]:
        return 1
    if not options.refusals:
        shutil.rmtree(folder)
    return 0


if __name__ == "__main__":
    sys.exit(main())
