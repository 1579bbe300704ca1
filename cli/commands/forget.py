"""Implements `grid forget`, which deletes ended jobs from the machines that store them.

This machine's peer contacts the other machines. For each job, its reply lists the machines that
removed the job and those that still keep it.
"""

from __future__ import annotations

from cli.display.console import console
from cli.display.text import clean, short
from cli.errors import FAILED, Exit
from cli.options import ALL, JOBS, JSON, STATE
from cli.parameters import Repeated
from cli.records import Refusal, Removals
from cli.selection import select
from grid.ipc.answers.jobs import IS_UNREACHABLE, Forgotten
from grid.ipc.control_client import ControlError, typed
from grid.ipc.phrases import series


def forget(
    words: Repeated = JOBS,
    every: bool = ALL,
    state: Repeated = STATE,
    json: bool = JSON,
) -> None:
    """Remove your ended jobs, with their output and files, from all reachable machines."""
    answers = []
    refusals = []

    def forget_one(job: str) -> int:
        answers.append(selection.client.call("forget", job=job))
        result = typed(Forgotten, answers[-1])
        if not json:
            _report(result, selection.label(job))
        return FAILED if result.kept_on and not result.removed_from else 0

    def refuse(job: str, error: ControlError) -> None:
        refusals.append(Refusal(error.code, error.message, error.hint, job))

    with select("forget", words, every, state) as selection:
        selection.each(forget_one, refuse if json else None)
    if json:
        console.record(Removals(answers, refusals))
    raise Exit(selection.status)


def _report(result: Forgotten, label: str) -> None:
    job = short(result.job)
    if names := [clean(machine.name) for machine in result.removed_from]:
        console.say(f"{label} is removed from {series(names)}")
    elif not result.kept_on:
        console.say(f"{label} has already been removed")
    for dependent in result.waiting:
        console.warn(
            f"{clean(dependent.name)} ({short(dependent.id)}) needed job {job}, and now fails. "
            "If you still need it, submit both jobs again"
        )
    for machine in result.kept_on:
        console.alert(f"{clean(machine.name)} still keeps job {job}: {clean(machine.reason)}")
    if any(machine.reason == IS_UNREACHABLE for machine in result.kept_on):
        console.say(
            "A machine that is off removes the job when it is back. "
            f"To try again yourself, type: grid forget {job}"
        )
