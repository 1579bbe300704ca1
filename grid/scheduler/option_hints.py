"""Tells the user when `--retries` or `--task-timeout` would have mattered to a plain script.

Both options concern tasks, and a script that has made no call has none. Its user sees little
difference between `train.py` and `-- python train.py`, though, and expects them to apply.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING

import trio

from grid.protocol.job import JobKind, JobSpec, kind_of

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
            self._hint(
                "--task-timeout", "so it keeps running", "To limit the whole job, use --timeout, or"
            )

    def script_exited(self) -> None:
        """Say so if the script has failed, and a task would have been retried."""
        if self.spec.options.retries and self.script.driver.status:
            self._hint("--retries", "so it is not run again", "To have it retried,")

    def _hint(self, option: str, consequence: str, remedy: str) -> None:
        if self.script.is_independent and kind_of(self.spec) is JobKind.SCRIPT:
            name = self.spec.script.rpartition("/")[2]
            self.tell(
                option,
                f"warning: {option} concerns tasks, and the script has made no call, "
                f"{consequence}. {remedy} submit it as a command: grid submit -- python {name}",
            )
