"""The state of the calling process that a function expects without naming it.

A function travels with all state in which its caller differs from a fresh process of the job: names
in `__main__`, environment variables, files in the working folder. A worker applies it before it
loads the function. Rules:

- if nothing differs, the function's bytes are its pickle alone;
- the same script gives the same bytes each time it runs, so that a restarted driver finds its
  calls;
- `changed` is asked at every submit, so it takes a microsecond at most.
"""

from __future__ import annotations

import hashlib
from typing import Any, Protocol

from grid.api.folders import folder
from grid.api.folders.layers import written
from grid.api.pickling import definitions, main_module
from grid.api.pickling.functions import States, unwrap, wrap
from grid.api.settings import modules, process


class Aspect(Protocol):
    """One kind of state, under a name that is the same in every process of the job."""

    name: str

    def capture(self) -> Any:
        """In the calling process: return what differs, picklable; None if nothing does."""

    def changed(self, state: Any) -> bool:
        """Whether `capture` would return something else than `state` now."""

    def enter(self, state: Any) -> None:
        """In a worker: apply the state of the function to be loaded next (None: it has none)."""


ASPECTS: list[Aspect] = [folder.ASPECT, process.PROCESS, definitions.DEFINITIONS, modules.MODULES]
"""In the order in which they are entered."""
FOR_CLOSED = (process.PROCESS,)
"""Those that matter also to a task that neither looks names up nor opens files."""


def capture() -> States:
    """Return the state that a function called now expects around it."""
    found = {aspect.name: aspect.capture() for aspect in ASPECTS}
    return {name: state for name, state in found.items() if state is not None}


def changed(states: States, closed: bool = False) -> bool:
    """Whether `capture` would return other states now. `closed`: see `reach.is_closed`."""
    for aspect in FOR_CLOSED if closed else ASPECTS:  # noqa: SIM110 - a generator costs as much as an aspect
        if aspect.changed(states.get(aspect.name)):
            return True
    return False


def enter(states: States) -> None:
    """Make this worker's process what a function expects that travelled with `states`."""
    for aspect in ASPECTS:
        aspect.enter(states.get(aspect.name))


def identify(data: bytes, states: States) -> bytes:
    """Name a function that was wrapped with these states, in 32 bytes that are the same whenever
    the script runs; b"": hash it.

    Of what the script defined and the function doesn't use, only the code counts: data may tell the
    time. But all of it counts for a function that looks names up by their text.
    """
    if not states:
        return b""
    function = bytes(unwrap(data)[1])
    lasting = {aspect.name: states[aspect.name] for aspect in ASPECTS if aspect.name in states}
    if "folder" in lasting:
        lasting["folder"] = written(lasting["folder"])
    if "main" in lasting and main_module.ASKS not in function:
        lasting["main"] = lasting["main"].code
    return hashlib.blake2b(
        wrap(function, {name: state for name, state in lasting.items() if state}), digest_size=32
    ).digest()
