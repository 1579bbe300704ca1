"""Tells the user when `--retries` or `--task-timeout` would have mattered to a plain script.

Both options concern tasks, and a script that has made no call has none. Its user sees little
difference between `train.py` and `-- python train.py`, though, and expects them to apply.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING

import trio

from grid.protocol.job import JobSpec

if TYPE_CHECKING:
    from grid.scheduler.script import Script


@dataclass(frozen=True)
class TaskOptionHints:
    """Watches one start of a script. `tell` adds a notice to the job's stderr, once for each
    key.
    """

    spec: JobSpec
    script: Script
    tell: Callable[[str, str], None]

    async def watch_time(self) -> None:
        """Say so if the script runs for longer than a task may."""
        if timeout_s := self.spec.options.task_timeout_s:
            with trio.move_on_after(timeout_s):
                await self.script.driver.exited.wait()
                return
            if self.spec.options.timeout_s:
                self._hint("--task-timeout", "so only --timeout limits it")
            else:
                self._hint("--task-timeout", "so it keeps running. To limit it, use --timeout")

    def script_exited(self) -> None:
        """Say so if the script has failed, and a task would have been retried."""
        if self.spec.options.retries and self.script.driver.status:
            name = self.spec.script.rpartition("/")[2]
            self._hint(
                "--retries",
                "so it is not run again. To have it retried, submit it as a command: "
                f"grid submit -- python {name}",
            )

    def _hint(self, option: str, consequence: str) -> None:
        if self.script.is_independent and self.spec.is_script:
            fact = f"{option} concerns tasks, and the script has made no call"
            self.tell(option, f"warning: {fact}, {consequence}")
