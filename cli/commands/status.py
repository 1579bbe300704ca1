"""Implements `grid status`, which shows the jobs and machines known to this machine's peer.

`watching/job_status.py` builds the answer to `grid status JOB`, and
`watching/machine_status.py` the one to `grid status MACHINE`.
"""

from __future__ import annotations

import sys
import time
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any

from cli.display.console import console, is_terminal, size, stdout_width
from cli.display.jobs import in_order, plain_jobs
from cli.display.links import alone_warning
from cli.display.overview import overview, plain_machines, upgrade_line
from cli.display.text import SHORT_ID_CHARS, Lines, unfolded
from cli.options import JOB, JSON, open_client, resolve_job
from cli.parameters import option
from grid.ipc.answers.status import Status
from grid.ipc.control_client import Client, ControlError, typed
from grid.peer.home import Home

WATCH_INTERVAL_S = 1.0
WATCH_FOOTER = "q closes this view; everything keeps running"

View = Callable[[int], tuple[list[Any], Lines]]
"""Returns the parts of the JSON object about a job or a machine, and its lines for a width."""


def status(
    job: str | None = JOB,
    watch: bool = option("--watch", "-w", help="Keep updating the display until q or Ctrl-C."),
    json: bool = JSON,
) -> None:
    """Show the grid's jobs and machines, or the details of one job or one machine.

    With JOB, show the job's progress, why it waits, and its failed or hanging tasks. If no job
    has that name, show the machine that has it.
    """
    home, client = open_client()
    with client, suppress(KeyboardInterrupt):
        job_id, view = (None, None) if job is None else _resolve(home, client, job)
        if not watch:
            _print(client, view)
            if job_id and not json:
                from cli.submitting.reruns import offer

                offer(home, client, job_id, may_have_retry=True)
            return
        from cli.display.keys import closed_by_q

        with closed_by_q() as sleep:
            if not json and is_terminal(sys.stdout):
                _watch_on_screen(client, view, sleep)
            while True:
                _print(client, view)
                sleep(WATCH_INTERVAL_S)


def _resolve(home: Home, client: Client, text: str) -> tuple[str | None, View]:
    """Return the id and the view of the job that `text` names, or else None and a machine's view.

    Raises ControlError if it names neither.
    """
    # The code that reads traces would slow down the start of a plain `grid status`.
    from cli.commands.watching.job_status import job_status
    from cli.commands.watching.machine_status import machine_view

    try:
        job = resolve_job(home, client, text)
    except ControlError as error:
        if error.code in ("unknown-job", "ambiguous-job") and (view := machine_view(client, text)):
            return None, view
        raise
    # A name such as "c1" may be the start of a job's id by chance.
    is_chance = len(text) < SHORT_ID_CHARS and job.startswith(text.lower())
    if is_chance and (view := machine_view(client, text)):
        return None, view
    return job, partial(job_status, home, client, job)


def _print(client: Client, view: View | None) -> None:
    """Print the status of a job or a machine, or of the grid if `view` is None."""
    if view is None:
        show(client.call("status"))
        return
    parts, lines = view(stdout_width())
    if console.json:
        console.record(*parts)
    else:
        console.lines(lines)


def show(answer: dict[str, Any]) -> None:
    """Print a reply to the `status` request. On a terminal, it is shortened to fit the screen."""
    if console.json:
        console.record(answer)
        return
    grid_status = typed(Status, answer)
    if is_terminal(sys.stdout):
        width, height = size()
        # Two lines are left for the shell's prompts before and after the output.
        console.lines(overview(grid_status, width, height - 2))
    else:
        jobs = [*plain_jobs(in_order(grid_status.jobs)), []] if grid_status.jobs else []
        console.lines(jobs + plain_machines(grid_status))
        if grid_status.alone:
            console.warn(f"{alone_warning(grid_status.alone)}. See: grid doctor")
        if advice := upgrade_line(grid_status.updates):
            console.warn(advice)


def _watch_on_screen(client: Client, view: View | None, sleep: Callable[[float], None]) -> None:
    """Redraw the status on the whole screen every second, until KeyboardInterrupt is raised."""
    rate = Rate()
    with console.whole_screen():
        while True:
            if view is None:
                grid_status = client.ask(Status, "status")
                per_s = rate.update(grid_status, time.monotonic())
                lines = overview(grid_status, *size(), rate=per_s, footer=WATCH_FOOTER)
            else:
                lines = [*unfolded(view(stdout_width())[1]), [], [(WATCH_FOOTER, "dim")]]
            console.frame(lines)
            sleep(WATCH_INTERVAL_S)


class Rate:
    """Measures how many tasks finish per second, over the last five status replies."""

    def __init__(self) -> None:
        self._samples: deque[tuple[float, dict[str, int]]] = deque(maxlen=5)

    def update(self, grid_status: Status, now_s: float) -> float:
        """Record a status reply from the monotonic time `now_s`, and return the rate."""
        done = {job.id: job.done for job in grid_status.jobs}
        self._samples.append((now_s, done))
        first_s, first_done = self._samples[0]
        gained = sum(max(count - first_done.get(job, 0), 0) for job, count in done.items())
        return gained / (now_s - first_s) if now_s > first_s else 0.0
