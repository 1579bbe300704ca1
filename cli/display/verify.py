"""Summarizes a job's verification for the user.

With `--verify`, some or all tasks run a second time, on a machine that belongs to a different
person, to detect wrong results.
"""

from __future__ import annotations

from msgspec import UNSET

from cli.display.text import short
from grid.ipc.answers.jobs import Description, Verification
from grid.ipc.phrases import plural


def name_in(job: Description, peer: str) -> str:
    """Return the name of one of a job's machines, or else its short id."""
    return (job.names or {}).get(peer) or short(peer)


def checks_of(job: Description) -> str:
    """Return a one-line summary of the verification, or "" if the job has none."""
    tally = job.verify or Verification()
    if tally.checked is UNSET:
        return tally.mode
    counts = {
        "taken on trust": tally.trusted,
        "not checked because they ran on your machines or the one that ran the script": tally.own,
        "not verified because their results vary": tally.varying,
        "disputed": tally.outvoted,
    }
    parts = [f"{tally.checked:,} checked ({tally.mode})"]
    parts += [f"{count:,} {words}" for words, count in counts.items() if count]
    parts += [f"{name_in(job, peer)} quarantined" for peer in tally.quarantined or ()]
    parts += [
        f"{name_in(job, machine.peer)} failed {plural(machine.tasks, 'task')} "
        f"that succeeded elsewhere ({machine.error})"
        for machine in tally.failing or ()
    ]
    return ", ".join(parts)
