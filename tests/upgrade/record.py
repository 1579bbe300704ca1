"""Brings the snapshots in `recorded/` up to date with today's code.

    python -m tests.upgrade.record [NAME...]

It adds the documented interface, the messages and the names in pickles. It drops or changes a fact
only if an upgrade step in CHANGELOG.md names it, and exits with 1 if other facts are broken.

Users never see a message's type, so no step names one. Give its NAME here to drop it. That is right
only if no release has stored it, and the previous release neither sends nor expects it.

The snapshots `everyday`, `pickles` and `signed` come from early releases, and never change.
"""

from __future__ import annotations

import os
import sys
import tempfile
from collections.abc import Collection
from pathlib import Path
from typing import Any

from cli.commands import COMMANDS
from tests.program import ROOT
from tests.upgrade import manual, pickle_names, snapshot, tour
from tests.upgrade.probes import interface, messages
from tests.upgrade.releases import probe


def offered_today(folder: Path) -> dict[str, dict[str, Any]]:
    """Return today's facts, by the name of their snapshot."""
    os.environ["GRID_SHARE"] = f"{folder}:rw"
    return {
        "api": dict(interface.api(inherited=True)),
        "commands": dict(interface.commands()),
        "answers": tour.take(folder, COMMANDS),
        "layouts": dict(messages.layouts()),
    }


def record(folder: Path, retired_types: Collection[str]) -> list[str]:
    """Update the snapshots, and return a line for each fact that is broken without notice."""
    steps = manual.announced((ROOT / "CHANGELOG.md").read_text())
    documented = {
        "api": manual.documented_api(dict(interface.api())),
        "commands": manual.documented_commands(dict(interface.commands())),
    }
    broken = []
    for name, offered in offered_today(folder).items():
        names = retired_types if name == "layouts" else steps
        kept = snapshot.without_announced(snapshot.load(name), offered, names)
        broken += snapshot.broken(kept, offered)
        snapshot.save(name, snapshot.extended(kept, documented.get(name, offered)))

    # A type keeps the sample bytes that it had first, for as long as its layout is recorded.
    layouts, samples = (
        snapshot.load("layouts"),
        dict(messages.samples()) | snapshot.load("messages"),
    )
    snapshot.save("messages", {name: samples[name] for name in samples if f"{name} tag" in layouts})
    pickled = dict.fromkeys(pickle_names.of_release(probe("pickles"), ROOT / "grid"))
    snapshot.save("pickle_names", pickled | snapshot.load("pickle_names"))
    return broken


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as work:
        if lines := record(Path(work), sys.argv[1:]):
            sys.exit("\n  ".join(["Restore these, or announce their change:", *lines]))
