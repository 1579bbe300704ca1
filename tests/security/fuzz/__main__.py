"""Runs a fuzzer, prints what it did and found, and fails if it found anything."""

import argparse
import tempfile
from pathlib import Path

from tests.security.fuzz import parsers, sockets

arguments = argparse.ArgumentParser(description=__doc__)
arguments.add_argument("what", choices=("parsers", "sockets"))
arguments.add_argument("--count", type=int, default=100_000)
arguments.add_argument("--seed", type=int, default=1)
arguments.add_argument(
    "--only",
    default="",
    help="parsers or attacks with this in their name; each gets the same inputs",
)
given = arguments.parse_args()
with tempfile.TemporaryDirectory() as folder:
    figures, faults = (parsers if given.what == "parsers" else sockets).run(
        Path(folder), given.count, given.seed, given.only
    )
print(figures, *faults, sep="\n")
raise SystemExit(bool(faults))
