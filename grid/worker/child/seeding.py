"""Seeds the global generators of `random`, numpy and PyTorch, so that tasks are reproducible.

A worker seeds the generators before each task, with a seed that depends only on the job and the
task's position in the job. The driver (the process that runs the script) seeds them once.

Seeding takes a few microseconds, which is longer than a trivial task. A generator is therefore
seeded only if its module has been imported. If a task imports the module, the generator is seeded
during that import.

A set-up (a function passed to `grid.setup`), a pool's initializer or an imported module may call
`torch.manual_seed`. That seed is the user's choice, so the worker then stops seeding PyTorch. It
notices such a call because `torch.initial_seed()` differs from the seed that it last set.

- After a set-up or an import has chosen a seed, the worker never seeds PyTorch again (`loading`).
- After a pool's initializer has chosen one, only that pool's function is exempt (`spares_torch`).
- A seed that a task sets is overwritten before the next task, as usual.
"""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Callable, Iterator
from types import ModuleType
from typing import Any

from grid.api.session.seeds import stage_seed, task_seed
from grid.api.settings import import_hook

MASKS = {"random": -1, "numpy.random": 0xFFFFFFFF, "torch": -1}
"""The bits of a seed that each generator accepts. numpy's legacy generator takes only 32. The mask
-1 keeps all bits.
"""


class Seeder:
    """Seeds the generators that this process has imported.

    Create only one Seeder per process. It sets `import_hook.on_import`, so a second Seeder would
    replace the first one's import hook.
    """

    def __init__(self, job_seed: int) -> None:
        self.active = False
        """True if a generator has been imported. While it is False, callers can skip `seed`."""
        self._job_seed = job_seed
        # These cache the seed of the last stage that `of` was asked about. -1 is the script.
        self._stage = -1
        self._stage_seed = stage_seed(job_seed, -1)
        self._seed_of: Callable[[], int] | None = None
        self.spares_torch = False
        """True while PyTorch must not be seeded, because the running function's pool initializer
        has done so. The worker's task loop sets this for each function.
        """
        self._torch_seed: int | None = None
        """The last seed that this class gave PyTorch, or None if it is not seeding PyTorch."""
        self._seed_functions: dict[str, Callable[[int], Any]] = {}
        """The seeding function of each imported generator, by its module's name."""
        for name in MASKS:
            if name in sys.modules:
                self._imported(sys.modules[name])
        import_hook.on_import = self._imported

    def watch(self, seed_of: Callable[[], int]) -> None:
        """Seed each generator that is imported later with the value of `seed_of()` at that time."""
        self._seed_of = seed_of

    def of(self, stage: int, index: int) -> int:
        """Return the seed of task `index` in a stage."""
        if stage != self._stage:
            self._stage, self._stage_seed = stage, stage_seed(self._job_seed, stage)
        return task_seed(self._stage_seed, index)

    def seed(self, seed: int) -> None:
        """Seed all imported generators."""
        for name, function in self._seed_functions.items():
            function(seed & MASKS[name])

    def has_users_seed(self) -> bool:
        """Return True if other code has seeded PyTorch since this class last did."""
        seed = self._torch_seed
        return seed is not None and sys.modules["torch"].initial_seed() != seed

    @contextlib.contextmanager
    def loading(self) -> Iterator[None]:
        """Wrap the loading of a function, which runs set-ups and imports modules.

        If that code seeds PyTorch, this worker never seeds PyTorch again.
        """
        if self.has_users_seed():
            # An earlier task has set a seed. Replace it with a random one, so that we notice even
            # if the block sets the same seed again.
            self._torch_seed = sys.modules["torch"].default_generator.seed()
        yield
        if self.has_users_seed():
            self._torch_seed = None
            del self._seed_functions["torch"]

    def _seed_torch(self, seed: int) -> None:
        if not self.spares_torch:
            torch = sys.modules["torch"]
            self._torch_seed = seed
            # `torch.manual_seed` also covers GPUs, but takes a hundred times as long.
            has_devices = torch.backends.cuda.is_built() or torch.backends.mps.is_built()
            (torch if has_devices else torch.default_generator).manual_seed(seed)

    def _imported(self, module: ModuleType) -> None:
        name = module.__name__
        seed = getattr(module, "seed", None)
        if name == "torch":
            seed = self._seed_torch if hasattr(module, "default_generator") else None
        # A user's own module named `random` may have no `seed` function.
        if name not in MASKS or not callable(seed):
            return
        self._seed_functions[name] = seed
        self.active = True
        # Seed only the new generator. The task may already have used or seeded the other generator,
        # and seeding that again would reset its state.
        if self._seed_of is not None:
            seed(self._seed_of() & MASKS[name])
