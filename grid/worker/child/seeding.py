"""Seeds the global generators of `random` and `numpy.random` before each task.

That costs some microseconds, more than a trivial task. So it is done only in processes that have
imported one of these modules, even in the middle of a task.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from types import ModuleType
from typing import Any

from grid.api.session.seeds import stage_seed, task_seed
from grid.api.settings.modules import MODULES

MASKS = {"random": -1, "numpy.random": 0xFFFFFFFF}
"""What of a seed each generator takes; numpy's is the legacy one."""


class Seeder:
    """Seeds the generators that this process has loaded. One a process: it is told of imports."""

    def __init__(self, job_seed: int) -> None:
        self.active = False
        """Whether there is a generator to seed: look before each task, call `seed` only then."""
        self._job_seed = job_seed
        self._stage = -1
        self._base = stage_seed(job_seed, -1)
        self._seed_of: Callable[[], int] | None = None
        self._loaded: dict[str, Callable[[int], Any]] = {}
        for name in MASKS:
            if name in sys.modules:
                self._imported(sys.modules[name])
        MODULES.told = self._imported

    def watch(self, seed_of: Callable[[], int]) -> None:
        """Seed what is loaded from now on with what `seed_of` returns at that moment."""
        self._seed_of = seed_of

    def of(self, stage: int, index: int) -> int:
        """The seed of a task."""
        if stage != self._stage:
            self._stage, self._base = stage, stage_seed(self._job_seed, stage)
        return task_seed(self._base, index)

    def seed(self, seed: int) -> None:
        """Seed what is loaded."""
        for name, function in self._loaded.items():
            function(seed & MASKS[name])

    def _imported(self, module: ModuleType) -> None:
        name, seed = module.__name__, getattr(module, "seed", None)
        if name not in MASKS or not callable(seed):  # a user's own random.py may have none
            return
        self._loaded[name] = seed
        self.active = True
        # this one alone: the other may have been drawn from, or seeded, since
        if self._seed_of is not None:
            seed(self._seed_of() & MASKS[name])
