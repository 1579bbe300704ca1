"""Runs one of the benchmark programs, as `python -m benchmarks PROGRAM`.

`PROGRAMS` lists them. The other benchmarks are run as modules of their own (see README.md).
"""

from __future__ import annotations

import importlib
import sys

PROGRAMS = {
    "published": "benchmarks.published",
    "rivals": "benchmarks.rivals.program",
    "counts": "benchmarks.counts.program",
    "bounds": "benchmarks.counts.bounds",
    "start": "benchmarks.start",
    "everyday": "benchmarks.everyday",
    "ordinary": "benchmarks.ordinary",
    "files": "benchmarks.files",
    "many-files": "benchmarks.many_files",
    "many-slots": "benchmarks.many_slots.program",
    "limits": "benchmarks.limits",
    "scale": "benchmarks.scale",
    "shapes": "benchmarks.shapes",
    "networks": "benchmarks.networks",
    "relays": "benchmarks.relays",
    "sandbox": "benchmarks.sandbox",
    "commands": "benchmarks.commands",
    "new-values": "benchmarks.new_values",
    "pool": "benchmarks.pool",
    "resuming": "benchmarks.resuming",
    "resubmitting": "benchmarks.resubmitting",
    "unsent": "benchmarks.unsent",
    "slurm": "benchmarks.slurm",
    "shell": "benchmarks.shell",
    "live-edits": "benchmarks.live_edits",
    "tracing": "benchmarks.tracing",
    "page": "benchmarks.page",
    "top-keys": "benchmarks.top_keys",
    "open-page": "benchmarks.open_page",
    "data": "benchmarks.data.program",
}


def main() -> None:
    """Run the program that the first argument names."""
    name, words = sys.argv[1:2], sys.argv[2:]
    if not name or name[0] not in PROGRAMS:
        raise SystemExit(f"usage: python -m benchmarks {'|'.join(PROGRAMS)} [--help]")
    importlib.import_module(PROGRAMS[name[0]]).main(words)


if __name__ == "__main__":
    main()
