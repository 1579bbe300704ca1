"""Starts, upgrades and inspects the machines of a grid with several releases."""

from tests.program import until
from tests.upgrade.releases import Machine

WAIT = 'until [ "$(cat "$GATE")" -gt 0 ]; do sleep 0.05; done'
"""A line of a shell script that waits until the test opens the gate."""


def has_printed(machine, job, text):
    """Wait until the job's stdout contains `text`."""
    until(lambda: text in machine("logs", job).out, f"the job prints {text!r}")


def state_of(machine, observer):
    """Return the machine's state as `grid status` shows it on `observer`, if it is listed."""
    rows = observer("status", "--json").json["peers"]
    return next((row["state"] for row in rows if row["id"] == machine.id), None)


def see_each_other(machines):
    """Wait until all see all as alive. Each peer answers only commands of its own release."""
    for observer in machines:
        until(
            lambda observer=observer: all(state_of(each, observer) == "alive" for each in machines),
            f"{observer.home.name} sees all",
        )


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
