"""Limits the share of a process's time that goes into comparing the user's data.

The checks for lost changes pickle or hash values that may be huge. Each recurring comparison has a
`Budget`, and its caller skips it unless `is_due`. After an initial `ALLOWANCE_S`, each second of
comparing must be earned by `PAUSE_FACTOR` seconds of elapsed time, which limits it to about 5 %.
"""

from __future__ import annotations

import contextlib
import os
import time
from collections.abc import Iterator
from typing import Final

PAUSE_FACTOR: Final = 20
"""The pause after a comparison, as a multiple of the time that the comparison took."""
ALLOWANCE_S: Final = 0.1
"""The processor time that a comparison may use in all before it has to pause."""
CHEAP_S: Final = 0.001
"""By default, a comparison that takes less processor time than this never has to pause."""


class Budget:
    """A token bucket for one comparison. It counts processor time, which a busy machine doesn't
    inflate.
    """

    def __init__(self, cheap_s: float = CHEAP_S) -> None:
        self._cheap_s = cheap_s
        self._due_s = time.monotonic() - PAUSE_FACTOR * ALLOWANCE_S

    def is_due(self) -> bool:
        return time.monotonic() >= self._due_s

    @contextlib.contextmanager
    def charged(self) -> Iterator[None]:
        """Charge the block's processor time to the budget, unless it is at most `cheap_s`."""
        began_s = _processor_s()
        yield
        if (cost_s := _processor_s() - began_s) > self._cheap_s:
            self._due_s += PAUSE_FACTOR * cost_s


def _processor_s() -> float:
    # `visible_changes.Original` compares in a child process.
    times = os.times()
    return time.thread_time() + times.children_user + times.children_system
