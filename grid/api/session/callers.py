"""Shows the output of tasks in the notebook cell from which the tasks were called.

After `grid.connect`, the peer forwards each line that a task prints to the connected process. That
process writes the line to `sys.stderr`. In a notebook, `sys.stderr` uses a context variable to
choose the cell that gets the text. For each stage, we save the `contextvars` context in which its
latest call was made. We write the stage's output within that context, so that the output reaches
the right cell.
"""

from __future__ import annotations

import contextlib
import contextvars
import sys
from typing import Any

from grid.ipc import wire

CALLERS_MAX = 256
"""The number of recent stages whose contexts are kept. A context can't be dropped when its stage
ends, because printed lines may arrive after the results.
"""


class Callers:
    """The `contextvars` contexts from which this process's stages were called."""

    def __init__(self) -> None:
        self._contexts: dict[int, contextvars.Context] = {}

    def note(self, stage: int) -> None:
        """Save the current context as the place where the output of `stage` belongs."""
        self._contexts.pop(stage, None)
        self._contexts[stage] = contextvars.copy_context()
        for oldest in list(self._contexts)[:-CALLERS_MAX]:
            self._contexts.pop(oldest, None)

    def show(self, message: wire.Printed, body: Any) -> None:
        """Write the lines in `body` to `sys.stderr`, each prefixed with its stage and task."""
        caller = self._contexts.get(message.made_by) or contextvars.Context()
        lines = bytes(body).decode(errors="backslashreplace").splitlines()
        text = "".join(f"[{message.stage}:{message.index}] {line}\n" for line in lines)
        # The stream may be closed, or the user may have replaced it with an object that fails.
        with contextlib.suppress(Exception):
            caller.copy().run(sys.stderr.write, text)
