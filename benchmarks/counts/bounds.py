"""Compares the Python calls for one task in each process with the bounds that CI checks.

    python -m benchmarks bounds
    # List the 30 functions that each process calls most often:
    python -m benchmarks bounds --top 30
    # Accept the present counts, after a change that has moved them on purpose:
    python -m benchmarks bounds --record

These counts don't depend on the machine or its load. They include only the product's own functions.
Record them on the newest Python, since before 3.15 a script omits the calls that look for
lazy imports. `lockstep.py` counts the script and the worker, and `simulated.py` the peers.
docs/design/call-path.md explains the method.
"""

from __future__ import annotations

import argparse
import json
import math
from collections import Counter
from collections.abc import Sequence
from pathlib import Path

from benchmarks.counts import lockstep, simulated

RECORDED = Path(__file__).with_name("bounds.json")
MARGIN = 1.02
"""The ratio of a bound to the count from which it was recorded. An unrelated change can shift the
simulated peers' timers, and so move a heartbeat or the end of a batch into the counted time.
"""


def exceeded(counts: dict[str, Counter[str]]) -> list[str]:
    """Return a sentence for each count that is above its bound."""
    bounds = json.loads(RECORDED.read_text())
    return [
        f"{name} takes {calls.total():,.1f} Python calls, but its bound is {bounds[name]:,}. "
        "See which with `python -m benchmarks bounds --top 50`, or accept them with `--record`."
        for name, calls in counts.items()
        if calls.total() > bounds[name]
    ]


def main(arguments: Sequence[str] | None = None) -> None:
    """Entry point."""
    form = argparse.RawDescriptionHelpFormatter
    parser = argparse.ArgumentParser(
        "python -m benchmarks bounds", description=__doc__, formatter_class=form
    )
    parser.add_argument("--record", action="store_true", help=f"rewrite {RECORDED.name}")
    parser.add_argument(
        "--top", type=int, default=0, metavar="N", help="list the N most called functions"
    )
    options = parser.parse_args(arguments)
    counts = lockstep.count() | simulated.count()
    if options.record:
        bounds = {name: math.ceil(MARGIN * calls.total()) for name, calls in counts.items()}
        RECORDED.write_text(json.dumps(bounds, indent=2) + "\n")
    bounds = json.loads(RECORDED.read_text())
    print(f"{'':38}{'calls':>10}{'bound':>8}")
    for name, calls in counts.items():
        print(f"{name:38}{calls.total():10,.2f}{bounds.get(name, 0):8,}")
        for function, number in calls.most_common(options.top):
            print(f"{number:12.2f}  {function}")
