"""Implements `grid status`, which shows the jobs and machines known to this machine's peer."""

from __future__ import annotations

import contextlib
import sys
import time
from collections.abc import Callable
from typing import Annotated, Any

from cli.display.console import console, is_terminal, size
from cli.display.links import alone_warning
from cli.display.overview import in_order, overview, plain_jobs, plain_machines
from cli.options import Debug, Json, connect, job_rows
from cli.parameters import Option
from grid.ipc.answers.status import Status
from grid.ipc.control_client import Client, typed

WATCH_INTERVAL_S = 1.0
WATCH_FOOTER = "q closes this view; everything keeps running"


def status(
    watch: Annotated[
        bool, Option("--watch", "-w", help="Keep updating the display until q or Ctrl-C.")
    ] = False,
    json: Json = False,
    debug: Debug = False,
) -> None:
    """Show the grid's jobs and machines."""
    with connect() as client, contextlib.suppress(KeyboardInterrupt):
        if not watch:
            show(client.call("status"))
            return
        from cli.display.keys import closed_by_q

        with closed_by_q() as sleep:
            if not json and is_terminal(sys.stdout):
                _watch_on_screen(client, sleep)
            while True:
                show(client.call("status"))
                sleep(WATCH_INTERVAL_S)


def show(answer: dict[str, Any]) -> None:
    """Print a reply to the `status` request. On a terminal, it is shortened to fit the screen."""
    if console.json:
        console.record(answer)
        return
    found = _status(answer)
    if is_terminal(sys.stdout):
        width, height = size()
        # Two lines are left for the shell's prompts before and after the output.
        console.lines(overview(found, width, height - 2))
    else:
        jobs = in_order(found.jobs)
        console.lines(
            [*plain_jobs(jobs), [], *plain_machines(found)] if jobs else plain_machines(found)
        )
        if found.alone:
            console.say(f"warning: {alone_warning(found.alone)}. See: grid doctor", "yellow")


def _status(answer: dict[str, Any]) -> Status:
    return typed(Status, answer | {"jobs": job_rows(answer["jobs"])})


def _watch_on_screen(client: Client, sleep: Callable[[float], None]) -> None:
    """Redraw the status on the whole screen every second, until KeyboardInterrupt is raised."""
    rate = Rate()
    with console.whole_screen():
        while True:
            found = _status(client.call("status"))
            width, height = size()
            console.frame(
                overview(found, width, height, rate=rate.update(found), footer=WATCH_FOOTER)
            )
            sleep(WATCH_INTERVAL_S)


class Rate:
    """Measures how many tasks finish per second, over the last five status replies."""

    def __init__(self) -> None:
        self._samples: list[tuple[float, dict[str, int]]] = []

    def update(self, found: Status, now_s: float | None = None) -> float:
        """Record the status reply `found` from the monotonic time `now_s`, and return the rate."""
        done = {job.id: job.done for job in found.jobs}
        self._samples = [*self._samples[-4:], (time.monotonic() if now_s is None else now_s, done)]
        (first_s, before), (last_s, _) = self._samples[0], self._samples[-1]
        gained = sum(max(count - before.get(job, 0), 0) for job, count in done.items())
        return gained / (last_s - first_s) if last_s > first_s else 0.0
