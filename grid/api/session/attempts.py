"""The checkpoints of one attempt of a task, in the process that runs the task.

A task may have several loops with checkpoints, one after the other. Its next attempt runs from the
first line again, so it needs the last checkpoint of each loop. They are therefore saved together,
and the n-th call of `grid.resume` gets that of the n-th loop.

`grid.api.checkpoints` decides whether a state may be saved. The class here keeps the checkpoints in
memory, which is enough for retries under `GRID_IN_PROCESS`. In a worker,
`grid.worker.child.checkpoints` extends it with the task's files and output, and with the grid.
"""

from __future__ import annotations

import importlib
import sys
from typing import Any, Final, NamedTuple

from grid.api.call_types import BlobNames
from grid.api.pickling import serialize
from grid.api.session.call_counts import Caller
from grid.api.session.seeds import GENERATORS

LOOPS_MAX: Final = 256
"""The number of loops of one task that can save. A checkpoint holds those of earlier loops too."""
TASK_GENERATORS: Final = {**GENERATORS, "torch": ("get_rng_state", "set_rng_state")}
"""The random generators that a checkpoint holds: the state's getter and setter, by module."""


class LoopCheckpoint(NamedTuple):
    """The last checkpoint of one loop."""

    place: str
    """The function and line that called `grid.resume`."""
    data: bytes
    refs: BlobNames
    """The hex hashes of the stored objects and files that the state refers to."""


class Attempt:
    """The loops of one attempt. `saved` has the checkpoints of earlier attempts, by loop number."""

    loop: Any = None
    """The most recent loop (`grid.api.checkpoints.Loop`)."""

    def __init__(self, saved: dict[int, LoopCheckpoint]) -> None:
        self.saved = saved
        self.caller = Caller()
        """The counts by which the task's calls to actors are recognised. They are saved too."""
        self._number = -1
        """The number of the current loop, counted from 0."""
        self._place = ""

    def resume(self, place: str, state: Any) -> Any:
        """Begin the next loop. Return its saved state, or `state` if it has none."""
        self._number += 1
        self._place, self.caller.loop_start = place, self.caller.calls
        checkpoint = self.saved.get(self._number)
        if checkpoint is None:
            return state
        if checkpoint.place != place:
            # This attempt has taken another path than the one before, so the rest doesn't apply.
            for number in [number for number in self.saved if number >= self._number]:
                del self.saved[number]
            return state
        state, generators, effects, counts = serialize.load_results(bytearray(checkpoint.data))[0]
        self._restore(effects)
        self.caller.stages, self.caller.calls = counts
        restore_generators(generators)
        return state

    def obstacle(self) -> str:
        """Return why nothing can be saved at the moment, or ""."""
        if self._number >= LOOPS_MAX:
            return (
                f"the task has called grid.resume more than {LOOPS_MAX} times; "
                "call it once before the outer loop, or split the task"
            )
        return ""

    def save(self, state: object) -> None:
        """Save the state of the current loop. Raises what pickling the state raises."""
        counts = self.caller.stages, self.caller.calls
        generators = generator_states(TASK_GENERATORS)
        parts, refs = serialize.dump_segment([(state, generators, self._effects(), counts)])
        # An earlier attempt may have reached a later loop, whose state depends on this loop's.
        if self._number >= max(self.saved, default=0):
            self.saved[self._number] = LoopCheckpoint(self._place, b"".join(parts), tuple(refs))
            self._send()

    def _effects(self) -> Any:
        """Return what the current loop has done apart from changing its state."""

    def _restore(self, effects: Any) -> None:
        """Repeat what `_effects` returned in an earlier attempt."""

    def _send(self) -> None:
        """Make `saved` available to the next attempt."""


def generator_states(generators: dict[str, tuple[str, str]] = GENERATORS) -> dict[str, Any]:
    """Return the state of each global random generator that is imported, by its module."""
    return {
        name: getattr(sys.modules[name], get)()
        for name, (get, _) in generators.items()
        if hasattr(sys.modules.get(name), get)
    }


def restore_generators(states: dict[str, Any]) -> None:
    """Set the global random generators to a result of `generator_states`."""
    for name, state in states.items():
        getattr(importlib.import_module(name), TASK_GENERATORS[name][1])(state)
