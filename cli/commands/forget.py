"""Implements `grid forget`, which deletes ended jobs from the machines that store them.

This machine's peer contacts the other machines. For each job, its reply lists the machines that
removed the job and those that still keep it.
"""

from __future__ import annotations

from cli.display.console import console
from cli.display.text import clean, short
from cli.errors import FAILED, Exit
from cli.options import JOB_HELP, JSON, open_client, resolve_job
from cli.parameters import argument
from cli.records import Refusal, Removals
from grid.ipc.answers.jobs import Forgotten
from grid.ipc.control_client import ConnectionLost, ControlError, typed
from grid.ipc.phrases import series


def forget(
    jobs: list[str] = argument(metavar="JOB...", help=JOB_HELP),
    json: bool = JSON,
) -> None:
    """Remove your ended jobs, with their output and files, from all machines."""
    home, client = open_client()
    done, refused = [], []
    with client:
        # All names are looked up first, so that a typing error removes nothing.
        for job in dict.fromkeys([resolve_job(home, client, text, own=True) for text in jobs]):
            try:
                done.append(client.call("forget", job=job))
            except ControlError as error:
                if len(jobs) == 1 or isinstance(error, ConnectionLost):
                    raise
                refused.append(Refusal(error.code, error.message, error.hint, job))
                if not json:
                    console.fail(error)
            else:
                if not json:
                    _report(typed(Forgotten, done[-1]))
    if json:
        console.record(Removals(done, refused))
    if refused or any(
        each.kept_on and not each.removed_from for each in typed(list[Forgotten], done)
    ):
        raise Exit(FAILED)


def _report(result: Forgotten) -> None:
    job = short(result.job)
    if names := [clean(machine.name) for machine in result.removed_from]:
        console.say(f"job {job} is removed from {series(names)}")
    elif not result.kept_on:
        console.say(f"job {job} has already been removed")
    for step in result.waiting:
        console.warn(f"{clean(step.name)} ({short(step.id)}) needed job {job}, and now fails")
    for machine in result.kept_on:
        console.alert(f"{clean(machine.name)} still keeps job {job}: {clean(machine.reason)}")
    if result.kept_on:
        console.say(
            "A machine that is off removes the job when it is back, if its peergrid is current. "
            f"To try again yourself, type: grid forget {job}"
        )
