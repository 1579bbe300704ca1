"""Tells the user of `grid submit -d` whether the job runs, waits or has failed, and why.

A detached job has nobody watching its output. The command therefore waits a few seconds, and prints
a status such as "is running on desk" or "is queued behind 2 jobs", with any warnings.

A detached script queues until a machine reserves resources for it. Its *placement* limits the
machines on which it may start, for example to those with the submitter's shared folders. The user
can lift that limit with `--script-on any`, and the warnings say when that would help.

`held` is this peer's record of the job. `placer.fitting(spec)` lists the machines that meet a job's
placement and are large enough. `script_on` is the value of `--script-on`, or "" if there was none.
"""

from __future__ import annotations

from collections import Counter
from contextlib import suppress
from typing import TYPE_CHECKING, Final, NamedTuple

import trio
from msgspec.structs import replace

from dht.core.identity import PeerId, short_id
from grid.ipc.control_client import ControlError
from grid.ipc.phrases import plural, series, warning_note
from grid.peer.hosted_job import DEPENDENCIES_SHOWN_MAX, HostedJob
from grid.peer.jobs.queue_reasons import may_start_anyway
from grid.peer.queue.placement import Placer
from grid.protocol import queueing
from grid.protocol.job import (
    CANCELLED,
    FINISHED,
    JobSpec,
    Outcome,
    Placement,
    first_leader,
)
from grid.protocol.lifecycle import BEGUN, Phase
from grid.scheduler.obstacles import in_words

if TYPE_CHECKING:
    from grid.peer.jobs.queries import JobQueries

START_S: Final = 5.0
"""The command waits this long for a job that is starting. Installing packages may take longer."""
CRASH_S: Final = 0.5
"""It then watches a script for this long, in which a mistyped name has usually ended it."""
TAIL_BYTES_MAX: Final = 8 << 10
"""This much of the end of a failed script's stderr is searched for its error. It must exceed the
grid's own remarks, which may follow the error.
"""
ERROR_CHARS_MAX: Final = 300
"""The error's line is cut to this length."""
ANYWHERE: Final = "To let it run on any machine, add: --script-on any"


class Report(NamedTuple):
    """The words that follow the job's name in a sentence, and further lines."""

    status: str
    notes: list[str]


async def report(held: HostedJob, script_on: str, placer: Placer, queries: JobQueries) -> Report:
    """Wait briefly until a new job has started or has found its place, and describe it."""
    with trio.move_on_after(START_S):
        while held.life.phase is Phase.STARTING:
            await held.output.updated.park()
    with trio.move_on_after(CRASH_S):
        while held.life.phase in BEGUN and held.spec.is_script:
            await held.output.updated.park()
    notes = placement_notes(placer, held, script_on)
    if placer.awaited(held):
        if may_start_anyway(held.spec):
            notes.append(f"to run it anyway, type: grid start {short_id(held.job)}")
    elif held.life.phase in (Phase.AWAITING_MACHINE, Phase.INTERRUPTED):
        with trio.move_on_after(START_S), suppress(ControlError):
            explanation, _ = await queries.ask(held.job, "explain", {})
            # The first reason only repeats the status.
            notes += [warning_note(reason.text) for reason in explanation.reasons[1:]]
    return Report(_status(held, placer), notes)


def _status(held: HostedJob, placer: Placer) -> str:
    if held.life.outcome is not None:
        return _ending(held, held.life.outcome)
    if awaited := placer.awaited(held):
        return awaited
    match held.life.phase:
        case Phase.AWAITING_DEPENDENCIES:
            dependencies = held.pending_dependencies(most=None) or held.spec.after
            counts = Counter(dependency.name for dependency in dependencies)
            names = (f"{n} jobs named {name}" if n > 1 else name for name, n in counts.items())
            return f"waits for {series(names, DEPENDENCIES_SHOWN_MAX)}"
        case Phase.QUEUED:
            ahead = placer.candidates.jobs.count_ahead(held)
            return f"is queued behind {plural(ahead, 'job')}" if ahead else "is queued, and is next"
        case Phase.AWAITING_MACHINE if not placer.fitting(held.spec):
            return f"waits for a machine with {in_words(queueing.needs_of(held.spec)) or 'slots'}"
        case Phase.AWAITING_MACHINE | Phase.INTERRUPTED:
            return "waits for a machine that can start it"
        case Phase.STARTING:
            return "is starting"
    # The job runs. The queue's note in the job's log names its machine, or else the leader has it.
    machine = queueing.read_note(held.notes).machine or (held.replica and held.replica.leader)
    return f"is running on {placer.services.name_of(PeerId(machine))}" if machine else "is running"


def _ending(held: HostedJob, outcome: Outcome) -> str:
    """Describe an ended job. A failure has the grid's error, or the last line of stderr."""
    if outcome.state in (FINISHED, CANCELLED):
        return "is done" if outcome.state == FINISHED else "was cancelled"
    stderr = held.output.stderr
    lines = []
    with suppress(OSError):
        tail = stderr.read(max(0, stderr.length - TAIL_BYTES_MAX), TAIL_BYTES_MAX)
        lines = tail.decode(errors="replace").strip().splitlines()
    # The grid's own remarks may follow the script's error, so skip them. Only their prefix marks
    # them all: `JobState.told` lists the leader's remarks, but the script's process prints most.
    own_lines = [line for line in lines if not line.startswith("grid: ")]
    lines = own_lines or [line for line in lines if not line.startswith("grid: warning: ")]
    last_line = [line[:ERROR_CHARS_MAX] for line in lines[-1:]]
    why = outcome.error or ": ".join([f"exit status {outcome.exit_code}", *last_line])
    return f"has failed: {why}"


def placement_notes(placer: Placer, held: HostedJob, script_on: str) -> list[str]:
    """Return the lines that tell a detached script's user where it can't run, and why."""
    spec, waits = held.spec, held.life.phase is Phase.QUEUED
    if not spec.is_script:
        text = "--script-on doesn't say where commands run. To choose a machine, use --tag"
        return [warning_note(text)] if script_on == "here" else []
    # Find out whether `--script-on any` would help, so that it is suggested only then.
    unrestricted_spec = replace(spec, placement=Placement())
    fitting_if_unrestricted = (
        [] if script_on or spec.options.replicas == 1 else placer.fitting(unrestricted_spec)
    )
    # A script gets no placement if no permitted machine is large enough. It then skips the queue.
    if spec.placement is None:
        resources = in_words(queueing.needs_of(spec)) or "a working slot"
        text = (
            f"no machine that may run the script has {resources}, so the script doesn't "
            "queue and gets no reservation. Only its tasks wait for a machine that fits them "
            f"(see: grid status {short_id(held.job)})"
        )
        has_choice = any(peer != first_leader(spec) for peer in fitting_if_unrestricted)
        if has_choice:
            text += f". Other machines fit it, but {_restriction(placer, spec)}. {ANYWHERE}"
        return [warning_note(text)]
    # Otherwise, explain the placement only if the script is queued and more machines would fit.
    if not waits or len(fitting_if_unrestricted) <= len(placer.fitting(spec)):
        return []
    # `on` pins the script to one machine.
    if spec.placement.on:
        why = (
            "the job has --verify"
            if spec.options.distrusts_leaders
            else "this machine has no sandbox"
        )
        where = f"{placer.services.name_of(PeerId(spec.placement.on))}, because {why}"
    else:
        where = "a machine that has this one's shared folders and secrets"
    return [f"the script waits for {where}. {ANYWHERE}"]


def _restriction(placer: Placer, spec: JobSpec) -> str:
    """Say why a script may not run on every machine."""
    if spec.options.distrusts_leaders:
        return "the job has --verify"
    if not placer.neighbours.profile.trust.policy.sandbox:
        return "this machine has no sandbox"
    return "lack this one's shared folders or secrets"
