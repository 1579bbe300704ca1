"""Gives Python's listings in a job the order that they have on the user's machine.

Each disk lists a folder in its own order. A program that shuffles a listing with a fixed seed would
thus draw another sample on each machine, and a training that has moved would test on the files that
it has trained on. The user's entries therefore come in their order at home, and new ones after them
by name.
"""

from __future__ import annotations

import os
from functools import partial
from typing import Any

from grid.api.folders import observer
from grid.api.folders.observer import Action, Event
from grid.api.folders.unsent_stand_ins import Listing
from grid.ipc import project_listing, wire


def keep(setup: wire.Setup) -> None:
    """Order the listings of the folders in this process's copy of the job's folder."""
    observer.subscribe(Action.LIST, after=partial(_after_listing, setup))


def _after_listing(setup: wire.Setup, event: Event) -> None:
    call, path = event.call, f"{event.below_descriptor().path}/"
    if call.error is not None or not path.startswith(f"{setup.code}/"):
        return
    # The grid's own scans need no order, and may concern a million files.
    if event.module.startswith("grid.api.folders."):
        return
    folder = path[len(setup.code) + 1 : -1]
    is_of_names = isinstance(call.result, list)
    found: dict[str, Any] = {
        os.fsdecode(each if is_of_names else each.name): each for each in call.result
    }
    at_home = project_listing.read(setup.unsent).folder(folder)
    names = [*filter(found.__contains__, at_home), *sorted(found.keys() - at_home.keys())]
    ordered = [found[name] for name in names]
    call.result = ordered if is_of_names else Listing(ordered)
