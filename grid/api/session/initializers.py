"""Runs the initializer of an executor or a pool, and keeps its changes to the worker's settings.

A worker undoes a task's changes to its process, such as those to the environment, the working
folder or `sys.stdout`. An initializer runs within a task, but its changes must hold for all of its
executor's calls, and for no others. They are therefore made again before each of these calls.

The script's changes to its modules may overwrite a value in which the initializer has stored
something. The initializer then runs again.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from typing import Final

from grid.api.call_types import Args
from grid.api.settings import pristine
from grid.api.settings.modules import MODULES
from grid.api.settings.process import PROCESS

POOL: Final = "pool"
"""The key of an entry in the process state that identifies a pool with an initializer. All of that
pool's functions share one `__main__` in a worker, as they would in a forked process.
"""
FRESH: Final = "fresh"
"""The key of another entry, which identifies any pool or executor. Each one's functions are thus
loaded anew, with the script's values of their globals.
"""
has_begun = False
"""True once any initializer has been called in this process."""
on_end: Callable[[], object] | None = None
"""A function that a worker wants to have called after an initializer."""


def run(initializer: Callable[..., object], args: Args) -> Callable[[], None]:
    """Call `initializer`, and return a function that makes its changes to the settings again."""
    old_settings = PROCESS.read_all()
    streams = {name: vars(sys)[name] for name in ("stdout", "stderr")}
    old_states = pristine.small_states()
    initializer(*args)
    # Find the values in the job's own modules that the initializer has changed. If one of their
    # counts rises later, the script's value has replaced the initializer's, which must run again.
    overwrite_counts = {
        target: MODULES.overwritten[target]
        for target, state in pristine.small_states().items()
        if not state.is_same(old_states.get(target, state))
    }
    changed_settings = {
        name: value for name, value in PROCESS.read_all().items() if value != old_settings[name]
    }
    streams = {name: new for name, old in streams.items() if (new := vars(sys)[name]) is not old}
    if on_end is not None:
        on_end()

    def repeat() -> None:
        if changed_settings or streams:
            PROCESS.apply(changed_settings)
            vars(sys).update(streams)
            PROCESS.touched()
        for target, count in overwrite_counts.items():
            if MODULES.overwritten[target] != count:
                run(initializer, args)
                overwrite_counts.update(
                    {each: MODULES.overwritten[each] for each in overwrite_counts}
                )

    return repeat
