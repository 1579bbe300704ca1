"""Runs the data benchmarks: `python -m benchmarks data [PART [OPTIONS]]`.

Without a PART, all parts run at full size.
"""

from __future__ import annotations

import subprocess
import sys
from importlib import import_module

PARTS = ("tpch", "memory", "terasort", "dask", "writing")


def main(arguments: list[str]) -> None:
    """Entry point."""
    if not arguments:
        failed = [
            part
            for part in PARTS
            if subprocess.call([sys.executable, "-m", "benchmarks", "data", part])
        ]
        raise SystemExit(f"failed: {', '.join(failed)}" if failed else 0)
    if arguments[0] not in PARTS:
        raise SystemExit(f"usage: python -m benchmarks data [{'|'.join(PARTS)} [--help]]")
    import_module(f"benchmarks.data.{arguments[0]}").main(arguments[1:])
