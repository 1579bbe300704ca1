"""Gives `grid show` and `grid explain` the advice from a job's trace, if the trace can be had."""

from __future__ import annotations

import sys
from typing import Final

from cli.display.console import is_terminal, size
from cli.display.text import Line, one_line, wrap_line
from cli.records import Findings
from cli.trace.advice import advice
from cli.trace.reading import TraceReader
from grid.ipc.control_client import Client, ControlError

PULL_S: Final = 1.0
"""The time that these commands wait for other machines, before they use the lanes at hand."""


def read_findings(client: Client, job: str) -> tuple[Findings, list[Line]]:
    """Return the findings and their lines. There are none if the peer has no trace of the job."""
    try:
        trace = TraceReader(job).read(client, PULL_S)
    except ControlError:
        return Findings(None, []), []
    found = advice(trace)
    lines: list[Line] = [[("advice: ", "yellow"), (found.text, "")]] if found else []
    if missing := trace.missing_text():
        lines.append([(one_line(missing), "dim")])
    if is_terminal(sys.stdout):
        lines = [part for line in lines for part in wrap_line(line, size()[0])]
    return Findings(found, trace.missing()), lines
