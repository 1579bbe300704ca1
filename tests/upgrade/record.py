"""Adds new facts about the public interfaces and formats to the snapshots in `recorded/`.

The facts that the snapshots already hold are never removed or weakened.

    python -m tests.upgrade.record           # what today's code offers
    python -m tests.upgrade.record 871222d   # what an earlier release offered

Pickles and signed values are recorded only from release 871222d, because peers of that release
accept only the exact forms that it produces.
"""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from tests.upgrade import pickle_names, snapshot, tour
from tests.upgrade.releases import FIRST, SECOND, probe, python_of

NOT_KEPT_FROM_FIRST = (
    # The second release changed the meaning of these arguments, and the new meaning stays. See
    # docs/reference/releases.md.
    "grid.File(",
    "grid.File requires",
    "trust: trusted[]",
    # These calls work, but the signatures don't show it: `File.open` passes its arguments on, and
    # `Executor` takes options in the place of `max_workers`.
    "grid.File.open(",
    "grid.Executor(call_options) position",
    # In the first release, this command only reported that it was not implemented.
    "revoke:",
)
"""A fact of the first release is not recorded if its name starts with one of these prefixes."""


def everyday_answers(python: Path, folder: Path) -> dict[str, object]:
    """Return a release's answers to the everyday queries. Its `grid run` installs its engine."""
    for name in ("everyday.py", "everyday.sql"):
        shutil.copy(Path(__file__).with_name("probes") / name, folder)
    printed = subprocess.check_output(
        [python.with_name("grid"), "run", "everyday.py"],
        cwd=folder,
        env=os.environ | {"GRID_HOME": str(folder / "home")},
    )
    return dict(json.loads(printed))


def record(commit: str, folder: Path) -> None:
    """Record a release, or today's code if `commit` is empty."""
    python = python_of(commit, folder) if commit else None
    offered = probe("interface", python)
    os.environ["GRID_SHARE"] = f"{folder / 'tour'}:rw"
    (folder / "tour").mkdir()
    offered["answers"] = tour.take(
        folder / "tour", {fact.split()[1] for fact in offered["commands"]}, python
    )
    if commit == FIRST:
        for name, facts in offered.items():
            offered[name] = {
                fact: value
                for fact, value in facts.items()
                if not fact.startswith(NOT_KEPT_FROM_FIRST)
            }
    else:
        offered |= probe("messages", python)
    if commit == SECOND:
        pickles = probe("pickles", python)
        package = subprocess.check_output(
            [python, "-I", "-c", "import grid; print(*grid.__path__, end='')"], text=True
        )
        offered["everyday"] = everyday_answers(python, folder)
        offered["pickles"] = pickles["plain"]
        offered["pickle_names"] = dict.fromkeys(pickle_names.of_release(pickles, Path(package)))
    else:
        offered.pop("signed", None)
    for name, facts in offered.items():
        snapshot.add(name, facts)


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as work:
        record(sys.argv[1] if len(sys.argv) > 1 else "", Path(work))
