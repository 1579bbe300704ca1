"""Adds new facts about the public interfaces and formats to the snapshots in `recorded/`.

The facts that the snapshots already hold are never removed or weakened.

    python -m tests.upgrade.record           # what today's code offers
    python -m tests.upgrade.record 0.1.0     # what an earlier release offered

Pickles and signed values are recorded only from release 0.1.0, because peers of that release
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
from tests.upgrade.releases import EARLY_0_1_0, V0_1_0, probe, python_of

NOT_KEPT_FROM_EARLY_0_1_0 = (
    # Release 0.1.0 changed the meaning of these arguments, and the new meaning stays. See
    # docs/reference/releases.md.
    "grid.File(",
    "grid.File requires",
    "trust: trusted[]",
    # These calls work, but the signatures don't show it: `File.open` passes its arguments on, and
    # `Executor` takes options in the place of `max_workers`.
    "grid.File.open(",
    "grid.Executor(call_options) position",
    # In the early 0.1.0, this command only reported that it was not implemented.
    "revoke:",
)
"""A fact of the early 0.1.0 is not recorded if its name starts with one of these prefixes."""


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


def record(version: str, folder: Path) -> None:
    """Record a release, or today's code if `version` is empty."""
    python = python_of(version, folder) if version else None
    offered = probe("interface", python)
    os.environ["GRID_SHARE"] = f"{folder / 'tour'}:rw"
    (folder / "tour").mkdir()
    offered["answers"] = tour.take(
        folder / "tour", {fact.split()[1] for fact in offered["commands"]}, python
    )
    if version == EARLY_0_1_0:
        for name, facts in offered.items():
            offered[name] = {
                fact: value
                for fact, value in facts.items()
                if not fact.startswith(NOT_KEPT_FROM_EARLY_0_1_0)
            }
    else:
        offered |= probe("messages", python)
    if version == V0_1_0:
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
