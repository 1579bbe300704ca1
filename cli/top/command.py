"""Implements `grid top`. Textual is slow to import, so only a terminal makes it load."""

from __future__ import annotations

import sys

from cli.display.console import console, is_terminal
from cli.display.jobs import by_urgency, retries_by_job
from cli.display.overview import headline
from cli.display.text import CELL_CHARS_MAX, table_of, without
from cli.errors import Exit
from cli.options import connect


def top() -> None:
    """Watch the machines and jobs in the terminal, and cancel or retry jobs.

    The key ? lists all keys. Without a terminal, the tables are printed once.
    """
    if all(map(is_terminal, (sys.stdin, sys.stdout, sys.stderr))):
        # Without a peer, fail as every command does.
        connect().close()
        from cli.top.app import run

        raise Exit(run())

    from cli.commands.watching.machine_status import wait_for_loads
    from cli.display.offers import device_cells
    from cli.top.history import History
    from cli.top.job_rows import plain_cells
    from cli.top.rows import MachineRows
    from cli.ui.readers import GridReader

    with connect() as client:
        reader = GridReader(older=True)
        wait_for_loads(reader.snapshot(client))
        snapshot = reader.snapshot(client)
    status = snapshot.status
    machines = MachineRows(snapshot, History())
    console.lines([headline(status.peers, status.jobs)])
    retries = retries_by_job(status.jobs)
    tables = (
        [plain_cells(job, retries) for job in by_urgency(status.jobs)],
        [without(machines.cells(peer, CELL_CHARS_MAX), ["load"]) for peer in status.peers],
        device_cells(status.peers),
    )
    for rows in filter(None, tables):
        console.lines([[], *table_of(rows)])
