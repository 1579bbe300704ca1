"""Says how and why a job ended, for `grid explain`."""

from __future__ import annotations

from contextlib import suppress

from cli.commands.results import end_line
from cli.display.text import Line, short
from grid.ipc.answers.following import Ending
from grid.ipc.answers.jobs import Description
from grid.ipc.control_client import Client, ControlError
from grid.ipc.phrases import plural

STDERR_LINES = 8
"""A failed job is explained with this many lines of its stderr, which hold its last exception."""
STDERR_BYTES_MAX = 4096
STAGES_MAX = 5
"""The failed tasks of at most this many stages are counted. The latest stages are chosen."""


def ending_lines(client: Client, job: str, shown: Description) -> list[Line]:
    """Return the explanation of an ended job."""
    has_failed, error = shown.state == "failed", shown.error
    name = shown.name or f"job {short(job)}"
    lines = [end_line(name, Ending(shown.state, shown.exit_code, None, None), shown)]
    if error:
        lines = [[(f"{name} {'failed' if has_failed else 'ended'}", "red"), (f": {error}", "")]]
    failures = [stage for stage in shown.stages if stage.failed]
    lines += [
        [(f"{plural(stage.failed, 'task')} of {stage.name} failed", "")]
        for stage in failures[-STAGES_MAX:]
    ]
    if has_failed and not error and (stderr := _end_of_stderr(client, job)):
        lines.append([(f"its stderr ends with:\n{stderr}", "")])
    if has_failed:
        lines.append([(f"For all of its output, type: grid logs {short(job)}", "dim")])
    return lines


def _end_of_stderr(client: Client, job: str) -> str:
    """Return the last lines of an ended job's stderr, or "" if no machine has them."""
    tail = b""
    with suppress(ControlError):
        for event, _, body in client.stream("follow", job=job, from_stdout=-1, prints=False):
            if event == "stderr":
                tail = (tail + body)[-STDERR_BYTES_MAX:]
    return "\n".join(tail.decode(errors="replace").strip().splitlines()[-STDERR_LINES:])
