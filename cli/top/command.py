"""Implements `grid top`. Textual is slow to import, so only a terminal makes it load."""

from __future__ import annotations

import sys

from cli.display.console import console, is_terminal
from cli.display.jobs import by_urgency
from cli.display.overview import headline
from cli.display.text import CELL_CHARS_MAX, table_of, without
from cli.errors import Exit
from cli.options import connect


def top() -> None:
    """Watch the machines and jobs in the terminal, and cancel or retry jobs.

    The footer shows the keys. Without a terminal, the tables are printed once.
    """
    if all(map(is_terminal, (sys.stdin, sys.stdout, sys.stderr))):
        # Without a peer, fail as every command does.
        connect().close()
        from cli.top.app import run

        raise Exit(run())

    from cli.commands.watching.machine_status import wait_for_loads
    from cli.display.offers import device_cells
    from cli.top.history import History
    from cli.top.rows import JOBS, JOBS_MAX, MachineRows
    from cli.ui.readers import GridReader

    with connect() as client:
        reader = GridReader(JOBS_MAX)
        wait_for_loads(reader.snapshot(client))
        snapshot = reader.snapshot(client)
    status = snapshot.status
    machines = MachineRows(snapshot, History()).columns()
    console.lines([headline(status.peers, status.jobs)])
    for rows, columns in (by_urgency(status.jobs), JOBS), (status.peers, machines):
        # The progress bars (the column without a title) and the load graphs are left out.
        cells = [without(columns.cells(row, CELL_CHARS_MAX), ("", "load")) for row in rows]
        console.lines([[], *table_of(cells)])
    if devices := device_cells(status.peers):
        console.lines([[], *table_of(devices)])
