"""A condition variable that is cheap to create and to enter.

Every future and every stage has a condition. A `threading.Condition` consists of eight objects that
the garbage collector tracks, and entering it runs Python code. That would account for a third of
the time that the script spends on a trivial call.
"""

from __future__ import annotations

import threading
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    _RLock = threading.Condition
else:
    from _thread import RLock as _RLock


class Condition(_RLock):
    """A reentrant lock with the `wait`, `wait_for` and `notify_all` of `threading.Condition`."""

    sleepers: tuple[Any, ...] = ()
    """A held lock for each waiting thread. Releasing the lock wakes the thread."""
    wait_for = threading.Condition.wait_for

    def wait(self, timeout: float | None = None) -> bool:
        sleeper = threading.Lock()
        sleeper.acquire()
        self.sleepers += (sleeper,)
        state = self._release_save()  # type: ignore[attr-defined]
        try:
            return sleeper.acquire(timeout=-1 if timeout is None else max(0.0, timeout))
        finally:
            self._acquire_restore(state)  # type: ignore[attr-defined]
            self.sleepers = tuple(each for each in self.sleepers if each is not sleeper)

    def notify_all(self) -> None:
        sleepers = self.sleepers
        self.sleepers = ()
        for sleeper in sleepers:
            sleeper.release()
