"""Implements `grid usage`, which shows the work that each owner has given to the grid and used."""

from __future__ import annotations

import time
from collections.abc import Sequence

from cli.display.console import console
from cli.display.jobs import owner_of
from cli.display.text import clean, listed, table
from cli.errors import UsageError
from cli.options import JSON, call_peer, unless_json
from cli.parameters import option
from grid.ipc.answers.usage import OwnerUsage, Uncounted, Usage
from grid.ipc.phrases import command
from grid.peer.home import parse_duration

TITLES = "owner", "core-hours given", "core-hours used", "GPU-hours given", "GPU-hours used"


def usage(
    since: str = option(
        default="30d", metavar="TIME", help="How far to look back, e.g. 12h, 7d or 52w."
    ),
    json: bool = JSON,
) -> None:
    """Show the core-hours and GPU-hours that each owner has given and used."""
    period_s = parse_duration(since)
    if since.strip()[-1].isdigit():
        raise UsageError(
            f"--since {since} has no unit",
            f"for days, type: grid usage --since {command(since.strip())}d",
        )
    report = unless_json(Usage, call_peer("usage", period_s=period_s))
    start = time.strftime("%Y-%m-%d %H:%M", time.localtime(report.since_s))
    if owners := report.owners:
        console.say(f"Since {start}:")
        rows = [[owner_of(row), *_hours(row), listed(row.machines)] for row in owners]
        console.lines(table([*TITLES, "machines"], rows))
    else:
        console.say(f"No task has been counted since {start}")
    for line in _missing(report.missing):
        console.warn(line)


def _hours(row: OwnerUsage) -> list[str]:
    amounts = row.given.core_hours, row.used.core_hours, row.given.gpu_hours, row.used.gpu_hours
    return ["<0.01" if 0 < amount < 0.01 else f"{amount:,.2f}" for amount in amounts]


def _missing(machines: Sequence[Uncounted]) -> list[str]:
    """Return one sentence for each reason why machines' hours may be incomplete."""
    groups: dict[str, list[str]] = {}
    for machine in machines:
        if machine.counted_until_s is None:
            text = "{} didn't answer, so any hours there are missing. To see why: grid status"
        else:
            text = (
                "{} didn't answer, so the hours there count as they were last reported. "
                "To see why: grid status"
            )
        groups.setdefault(text, []).append(clean(machine.name))
    return [text.format(listed(names, 8)) for text, names in groups.items()]
