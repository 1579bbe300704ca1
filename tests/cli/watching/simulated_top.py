"""Runs the view of `grid top` on a made-up grid. Its actions only print their command lines."""

import contextlib
import sys
import time

from cli.top import app, overview, page
from cli.ui.readers import GridView
from grid.ipc.answers.jobs import Held, JobRow
from grid.ipc.answers.machines import Machine, SlotUse
from grid.ipc.answers.status import Status
from grid.ipc.answers.watching import MachineLoad

HOSTILE = "[b]\x1b]0;title\x07é[/x]"
FIRST_JOBS = [
    {"name": HOSTILE, "state": "failed"},
    {"state": "pending", "phase": "awaiting-machine", "wait_reason": "no machine has a GPU"},
    {"state": "running", "done": 10, "left_s": 90.0, "held": Held(32)},
    {"state": "pending", "phase": "queued", "place": 1},
    {"state": "pending", "phase": "queued", "place": 2},
]


def command(machines, jobs, failures=0):
    return [sys.executable, "-m", __name__, str(machines), str(jobs), str(failures)]


def snapshot(machines, jobs, failures):
    """Return a grid in which ws1 has an earlier release, ws2 is idle, and the urgent jobs are
    the oldest.
    """
    rows = []
    for n in range(jobs):
        usual = {"name": "fit.py", "state": "finished", "total": 40, "owner_label": "ada"}
        fields = usual | (FIRST_JOBS[n] if n < len(FIRST_JOBS) else {"done": 40})
        fields["arguments"] = f"--data measurements/all-of-them.csv --seed {n}"
        rows.append(
            JobRow(id=f"{n:08}" * 8, leader="", submitted_s=time.time() - jobs + n, **fields)
        )
    for row in rows[jobs - failures :]:
        row.state = "failed"
    peers = [
        Machine(f"{n:040}", f"ws{n}", state="alive", slots=SlotUse(8, 4)) for n in range(machines)
    ]
    loads = {
        peer.id: MachineLoad(0.75, 1 << 30, 1 << 33, 1024, 1024, 0.5, 1 << 36, {rows[2].id: 4})
        for peer in peers
    }
    loads[peers[1].id] = MachineLoad(0.75, 1 << 32, 1 << 33, 0, 0)
    peers[2].slots.busy = 0
    loads[peers[2].id] = MachineLoad(0, 1 << 30, 1 << 33, 0, 0)
    return GridView(Status("grid", peers[0].id, peers, rows), loads, paused=False)


if __name__ == "__main__":
    grid = snapshot(*map(int, sys.argv[1:]))
    overview.GridReader.snapshot = lambda reader, client: grid
    page.connect = contextlib.nullcontext
    page.GRID_PROGRAM = "sh", "-c", 'printf "%.8s " "$@" >&2', "grid"
    sys.exit(app.run())
