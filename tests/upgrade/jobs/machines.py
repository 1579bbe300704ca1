"""Starts, upgrades and inspects the machines of a grid with several releases."""

import contextlib

from grid.replication.state.history import Volume
from grid.scheduler.history import fragments
from tests.e2e.survival.jobs import ask, see_each_other
from tests.program import until
from tests.upgrade.releases import Machine

WAIT = 'until [ "$(cat "$GATE")" -gt 0 ]; do sleep 0.05; done'
"""A line of a shell script that waits until the test opens the gate."""


def sealed_tasks(home):
    """Return the number of tasks in the volumes in a machine's home."""
    count, everything = 0, Volume(b"", 0, ((0, 1 << 32),))
    for path in home.glob("blobs/??/*"):
        with contextlib.suppress(ValueError, FileNotFoundError):
            found = fragments.newest_first(everything, path.read_bytes())
            count += sum(fragment.hi - fragment.lo for fragment in found)
    return count


def replicas(machine, job):
    """Return the number of the job's replicas, as far as this machine knows."""
    return len((ask(machine, "show", job=job) or {}).get("replicas", ()))


def trace_is_stored(machine, job):
    """Wait until a machine has stored an ended job's trace, which it does after the job's end."""
    until((machine.home / "jobs" / job / "trace").exists, "the trace is stored")


def has_printed(machine, job, text):
    """Wait until the job's stdout contains `text`."""
    until(lambda: text in machine("logs", job).out, f"the job prints {text!r}")


def last_job(machine):
    """Return the id of the job that this machine submitted last."""
    return (machine.home / "last").read_text().strip()


def peers_of(diary, task):
    """Return the peers that have noted this task, in the order of their notes."""
    return [note.peer for note in diary.notes() if note.task == task]


def start(grid, *pythons, same_owner=False):
    """Start a machine for each release's Python (None: today's code), all in one grid."""
    first, *others = machines = [
        Machine(grid, f"peer{number}", python) for number, python in enumerate(pythons)
    ]
    first.start()
    for machine in others:
        machine.start(first("invite", "--json", *["--same-owner"] * same_owner).json["invite"])
    see_each_other(machines)
    return machines


def upgrade(machine):
    """Restart a machine with today's code."""
    machine.stop()
    machine.python = None
    machine.start()
