"""Where a connected process shows what its tasks print: at the place from which they were called.

A notebook's sys.stderr finds the cell in a context variable, so each stage keeps the context of its
latest call.
"""

from __future__ import annotations

import contextlib
import contextvars
import sys
from typing import Any

from grid.ipc import wire

CALLERS_MAX = 256
"""How many stages are remembered: prints may arrive after a stage's results."""


class Callers:
    """The contexts from which a session's stages were called."""

    def __init__(self) -> None:
        self._contexts: dict[int, contextvars.Context] = {}

    def note(self, stage: int) -> None:
        """A call of this stage is being made: remember the context."""
        self._contexts.pop(stage, None)
        self._contexts[stage] = contextvars.copy_context()
        for oldest in list(self._contexts)[:-CALLERS_MAX]:
            self._contexts.pop(oldest, None)

    def show(self, message: wire.Printed, body: Any) -> None:
        """Write the lines to sys.stderr, each with its stage and task."""
        caller = self._contexts.get(message.made_by) or contextvars.Context()
        lines = bytes(body).decode(errors="backslashreplace").splitlines()
        text = "".join(f"[{message.stage}:{message.index}] {line}\n" for line in lines)
        # The stream is closed, or is the user's own and fails.
        with contextlib.suppress(Exception):
            caller.copy().run(sys.stderr.write, text)
