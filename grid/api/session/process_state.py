"""Carries the caller's process state to the workers that run its functions.

A function depends on more than its arguments. It may read names in `__main__`, environment
variables, or files in the working folder. When a script calls `map` or `submit`, we therefore
capture how its process differs from a fresh process of the job. We send these differences
with the function. A worker applies the state before it loads the function. Each kind of state is
handled by one `Aspect`.

- If nothing differs, only the function's own pickle is sent.
- After a failure, the script is run again and its calls are matched with recorded results by their
  pickles. The same script must therefore produce the same pickles in every run.
- `changed` is called for every `submit`, so it should take no more than a microsecond.
"""

from __future__ import annotations

import hashlib
from typing import Any, Protocol

from grid.api.folders import folder
from grid.api.folders.layers import written
from grid.api.pickling import definitions, main_module
from grid.api.pickling.functions import States, unwrap, wrap
from grid.api.session import initializers
from grid.api.session.added_classes import ADDED_CLASSES
from grid.api.session.setups import SETUPS
from grid.api.settings import modules, process
from grid.api.settings.prototypes import PROTOTYPES
from grid.api.settings.sources import SOURCES


class Aspect(Protocol):
    """One kind of process state. Its `name` is the same in every process of the job."""

    name: str

    def capture(self) -> Any:
        """Return the caller's differences from a fresh process as a picklable value, or None."""

    def changed(self, state: Any) -> bool:
        """Return whether `capture` would return something other than `state`."""

    def enter(self, state: Any) -> None:
        """Apply `state` in a worker before a function is loaded. None means no differences."""


ASPECTS: list[Aspect] = [
    folder.ASPECT,
    SOURCES,
    process.PROCESS,
    definitions.DEFINITIONS,
    modules.MODULES,
    PROTOTYPES,
    ADDED_CLASSES,
]
"""All aspects, in the order in which a worker applies them."""
FOR_CLOSED: tuple[Aspect, ...] = (process.PROCESS,)
"""The aspects that can affect even a closed function. A closed function neither looks up names at
run time nor opens files (see `grid.api.analysis.purity.is_closed`).
"""


def include_setups() -> None:
    """Add the aspect of `grid.setup`, which other scripts should not spend time on.

    It comes after the folder and the sources, because set-ups may read the job's files. It comes
    before the other states, because set-ups may be needed to unpickle them.
    """
    global ASPECTS, FOR_CLOSED
    if SETUPS not in ASPECTS:
        ASPECTS, FOR_CLOSED = [*ASPECTS[:2], SETUPS, *ASPECTS[2:]], (SETUPS, *FOR_CLOSED)


def capture() -> States:
    """Return the current state of each aspect that differs from a fresh process, by name."""
    return {aspect.name: state for aspect in ASPECTS if (state := aspect.capture()) is not None}


def changed(states: States, closed: bool = False) -> bool:
    """Return whether the process's state has changed since `capture` returned `states`.

    If `closed` is true, only the aspects in `FOR_CLOSED` are checked.
    """
    # We avoid `any`, because its generator would cost as much as checking an aspect.
    for aspect in FOR_CLOSED if closed else ASPECTS:
        if aspect.changed(states.get(aspect.name)):
            return True
    return False


def enter(states: States) -> None:
    """Apply `states`, which were sent with a function, to this worker's process."""
    if SETUPS.name in states:
        include_setups()
    modules.MODULES.leave_for(states.get(modules.MODULES.name))
    for aspect in ASPECTS:
        if aspect is modules.MODULES:
            modules.MODULES.enter(
                states.get(aspect.name),
                states,
                pool=states.get(initializers.FRESH),
                has_initializer=initializers.POOL in states,
            )
        else:
            aspect.enter(states.get(aspect.name))


def identify(data: bytes, states: States) -> bytes:
    """Return a 32-byte hash that identifies a function in every run of the script.

    `data` is the function's pickle, wrapped with `states`. If there are no states, this returns
    b"", which tells the peer to hash `data` itself.

    The states include the script's globals, which may hold values that differ between runs, such as
    a start time. The hash therefore covers the code of the script's functions and classes, but
    leaves out the data in globals that the function doesn't use. A function that looks up names at
    run time could use any global, so its hash covers all of them in full.
    """
    if not states:
        return b""
    function = bytes(unwrap(data)[1])
    repeatable_states = {
        aspect.name: states[aspect.name] for aspect in ASPECTS if aspect.name in states
    }
    if "folder" in repeatable_states:
        repeatable_states["folder"] = written(repeatable_states["folder"])
    if SETUPS.name in repeatable_states:
        # A set-up's key is a hash of its function.
        repeatable_states[SETUPS.name] = [key for key, *_ in repeatable_states[SETUPS.name]]
    if "main" in repeatable_states and main_module.NEEDS_ALL_GLOBALS not in function:
        repeatable_states["main"] = repeatable_states["main"].code
    return hashlib.blake2b(
        wrap(function, {name: state for name, state in repeatable_states.items() if state}),
        digest_size=32,
    ).digest()
