"""Explains why a job's tasks are waiting, for the command `grid explain`.

The job's leader calls `explain`, which inspects the job's scheduler. Each reason has a code for
programs, a text for the user, and the number of tasks that it affects. `obstacles.py` adds the
reasons that lie with the grid's machines.

`explain` first looks for a reason that holds up the whole job, such as its installation. It then
accounts for the unfinished tasks by where they are:

- `_unqueued_reasons` covers those that run on the leader, wait for other tasks' results or for the
  checks of `--verify`, or were handed to *helpers* (other peers that run the job's tasks).
- `_queued_reasons` covers those in the leader's queue, and says which resource they wait for.

For example, a job may get "2 tasks are running on desk" with the code "running", and "40 tasks are
waiting for a free core" with the code "no-free-slot".
"""

from __future__ import annotations

import re
from collections import Counter
from typing import TYPE_CHECKING, Final

from dht.core.callbacks import NamesOf
from dht.core.identity import PeerId, short_id
from grid.ipc.answers.jobs import Reason
from grid.scheduler.helpers.retries import BANNED
from grid.scheduler.obstacles import Machines, in_words
from grid.scheduler.output import pauses
from grid.worker.processes.tools import CANT_BUILD

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping

    from grid.protocol.resources import Lack, Resources
    from grid.replication.state.job_state import JobState
    from grid.scheduler.helpers.helpers import Helpers
    from grid.scheduler.job_run import JobRun
    from grid.scheduler.scheduler import Scheduler
    from grid.worker.runner import TaskRunner
    from grid.worker.slots import Slots

PEERS_MAX: Final = 64
"""At most this many machines are listed as unable to run the job. The same limit applies to the
kinds of queued tasks that are explained.
"""
NAMED_MAX: Final = 3
"""A message names at most this many machines. A larger group is described without names."""
RUNNING: Final = frozenset({"running", "elsewhere"})
"""These codes mean that tasks are running. The job as a whole is not waiting in that case."""
LACKS: Final[dict[Lack, str]] = {"tags": "no-tag", "gpus": "no-gpu", "memory": "no-memory"}
"""The codes for tasks that need something which the leader doesn't have."""


def leaderless(why: str, job_state: JobState | None) -> list[Reason]:
    """Return the reason to show for a job whose script is not running on any machine.

    If `why` is not empty, it replaces the default text. `job_state` supplies the number of tasks.
    """
    tasks = 0
    if job_state is not None:
        tasks = sum(
            max(0, stage.declared.count - stage.done - len(stage.failures))
            for stage in job_state.stages.values()
        )
    text = (
        why
        or "no machine runs the job at the moment: the machines that store it are electing a leader"
    )
    return [Reason("no-leader", text, tasks)]


def why_held(run: JobRun, names: NamesOf, what: str = "new output is shown") -> str:
    """Return why the output of a job is being held back, or "" if it is not.

    Several machines store a replica of the job's log. If most of them become unreachable, the rest
    continue the job. The unreachable machines might be running the job too, with different output,
    so the remaining machines hold their output back for a while. `what` is the clause of the
    message that says what is delayed.
    """
    provisional = run.replica.job_state.provisional if run.replica is not None else None
    if run.replica is None or provisional is None:
        return ""
    former_voters = dict.fromkeys(peer for group in provisional.groups for peer in group)
    # A former voter is missing unless it votes again or was removed from the grid.
    not_awaited = {*run.replica.voters, *run.replica.revoked()}
    missing = [PeerId(peer) for peer in former_voters if peer not in not_awaited]
    who = (
        names(missing[:NAMED_MAX])
        if 0 < len(missing) <= NAMED_MAX
        else "most machines that store the job"
    )
    wait = f"{run.spec.options.alone_after_s:g} s"
    return (
        f"{who} can't be reached: {what} once most machines with a copy of the job are back, "
        f"or after {wait}"
    )


def names_or_count(peers: list[PeerId], names: NamesOf) -> str:
    """Return the names of the machines, or only their number if there are many."""
    return names(peers) if len(peers) <= NAMED_MAX else f"{len(peers)} other machines"


def gist(why: str) -> str:
    """Return a machine's reason for not running a job, without what only that machine would say.

    Reasons with the same gist are shown once. If an installation fails for one cause on many
    machines, their errors differ in the parentheses, which have URLs and the other machines' names.
    """
    return re.sub(r" \([^()]*\)", "", why) if why.startswith(CANT_BUILD) else why


def _unable_reasons(why_by_peer: Mapping[PeerId, str], names: NamesOf) -> list[Reason]:
    """Return one reason for each cause that keeps some machines from running the job."""
    by_gist: dict[str, list[PeerId]] = {}
    for peer, why in why_by_peer.items():
        by_gist.setdefault(gist(why), []).append(peer)
    return [
        Reason("peer", f"{names(peers[:PEERS_MAX])} can't run the job: {why_by_peer[peers[0]]}")
        for peers in list(by_gist.values())[:PEERS_MAX]
    ]


def explain(
    run: JobRun,
    own_name: str,
    names: NamesOf,
    machines: Machines | None = None,
) -> list[Reason]:
    """Return the reasons why tasks are waiting in a job that this peer leads.

    `own_name` is this machine's name, and `names` returns the names of other machines. Without
    `machines`, the reasons say nothing about what the other machines offer or who holds them.
    """
    if run.is_ending:
        text = (
            why_held(run, names, "the job's end becomes final")
            or f"the job is being stopped on {own_name}"
        )
        return [Reason("ending", text)]
    if run.scheduler is None or run.place is None or (helpers := run.helpers) is None:
        if run.installing:
            return [_installing(own_name)]
        # No machine is named, because this peer may be waiting for another to install packages.
        return [Reason("starting", "the job's folder and packages are being set up")]
    hold_reason = why_held(run, names)
    reasons = [Reason("held", hold_reason)] if hold_reason else []
    runner = run.place.runner
    peer_reasons = _unable_reasons(helpers.reasons, names)
    peer_reasons += [
        Reason("peer", f"{names([peer])} gets no more of the job: {BANNED}")
        for peer in helpers.retries.banned[:PEERS_MAX]
    ]
    # `fenced` lists peers on which the job may still be running. Their tasks may run again only
    # once their processes are sure to have stopped.
    if fenced := run.scheduler.claims.fenced:
        text = f"waiting until the job is sure to have stopped on {names_or_count(fenced, names)}"
        reasons.append(Reason("fence", text))
    if run.scheduler.is_idle:
        text = f"the script itself is running on {own_name}; no task is waiting"
        if (output := run.execution.script_output) and output.is_catching_up:
            text = f"the script has started again on {own_name}, and is catching up with its output"
        reasons += [] if fenced else [Reason("driver", text)]
        # Without tasks, peers that can't run the job are listed only if the job is `in_place`,
        # which means that it works directly in a folder that its machines share.
        return reasons + (peer_reasons if run.spec.in_place else [])
    # A job is paused while there is no disk space for its results.
    if pauses.is_paused(helpers):
        reasons.append(Reason("no-room", pauses.PAUSED, run.scheduler.unsettled))
    if helpers.installing:
        reasons.append(_installing(names_or_count(list(helpers.installing), names)))
    reasons += _unqueued_reasons(run.scheduler, runner, helpers, own_name, names)
    reasons += _queued_reasons(runner, own_name, machines)
    return reasons + peer_reasons


def _installing(where: str) -> Reason:
    return Reason("installing", f"installing the job's packages on {where}, once per machine")


def _reason_with_count(code: str, tasks: int, one: str, many: str) -> Reason:
    """Return a reason such as "1 task is running on desk" or "3 tasks are running on desk"."""
    return Reason(code, f"1 task {one}" if tasks == 1 else f"{tasks} tasks {many}", tasks)


def _unqueued_reasons(
    scheduler: Scheduler,
    runner: TaskRunner,
    helpers: Helpers,
    own_name: str,
    names: NamesOf,
) -> Iterator[Reason]:
    """Yield the reasons for the unfinished tasks that are not in the leader's own queue."""
    running = runner.assigned_tasks
    if running:
        yield _reason_with_count(
            "running", running, f"is running on {own_name}", f"are running on {own_name}"
        )
    # A task is `reserved` if it has a number, but its arguments are other tasks' pending results.
    if reserved := sum(stage.reserved.count for stage in scheduler.ledger.live):
        what = "waiting for the results of other tasks"
        yield _reason_with_count("dependent", reserved, f"is {what}", f"are {what}")
    # With `--verify`, the `gate` holds results back until other machines have confirmed them.
    if unchecked := sum(work.size for work in scheduler.gate.held()):
        one = "is done and waits for its check"
        many = "are done and wait for their checks"
        yield _reason_with_count("verifying", unchecked, one, many)
    # `shortage` is a sentence about the kind of machine that those checks lack, or "".
    if scheduler.gate.shortage:
        yield Reason("too-few-owners", scheduler.gate.shortage)
    if parked := len(helpers.retries.parked):
        what = "for another machine, on which to run again"
        yield _reason_with_count("queued", parked, f"waits {what}", f"wait {what}")
    # The remaining unfinished (`unsettled`) tasks must have been handed out.
    if (elsewhere := scheduler.unsettled - runner.queue.total - running - unchecked - parked) > 0:
        yield _handed_out_reason(elsewhere, scheduler, helpers, names)


def _handed_out_reason(
    tasks: int,
    scheduler: Scheduler,
    helpers: Helpers,
    names: NamesOf,
) -> Reason:
    """Return the reason for the tasks that the leader has handed out."""
    # A machine is granted tasks before it has found out whether it can run the job.
    # This machine has claims if it still runs tasks from an earlier term.
    peers = [
        peer
        for peer in filter(scheduler.claims.total, scheduler.claims.holders())
        if peer == scheduler.me or (peer not in helpers.installing and helpers.is_set_up(peer))
    ]
    if not peers:
        # No other peer has reported that it holds the tasks yet, or this machine is still
        # fetching their inputs.
        return _reason_with_count(
            "moving", tasks, "is on its way to a machine", "are on their way to a machine"
        )
    code = "elsewhere"
    where = f"on {names_or_count(peers, names)}"
    if all(map(helpers.has_no_room, peers)):
        code = "queued"
        where = f"waiting for room on {names_or_count(peers, names)}"
    return _reason_with_count(code, tasks, f"is {where}", f"are {where}")


def _queued_reasons(
    runner: TaskRunner, own_name: str, machines: Machines | None
) -> Iterator[Reason]:
    """Yield the reasons for the tasks in the leader's queue, and those that lie with machines."""
    # Group the tasks by their needs, and by whether this machine would leave before such a task
    # ends. The number of cores is ignored, because no machine has too few (see `_waits_for`).
    tasks_by_needs: Counter[tuple[Resources, bool]] = Counter()
    for stage in runner.queue.stages():
        needs = runner.store.stages[stage].needs._replace(cpus=1)
        tasks_by_needs[needs, runner.would_outlast(stage)] += runner.queue.count(stage)
    # Different needs may give the same (code, text for one, text for many), so merge their counts.
    tasks_by_reason: Counter[tuple[str, str, str]] = Counter()
    for (needs, is_too_long), tasks in tasks_by_needs.items():
        tasks_by_reason[_waits_for(needs, is_too_long, runner.slots, own_name, machines)] += tasks
    for (code, one, many), tasks in list(tasks_by_reason.items())[:PEERS_MAX]:
        yield _reason_with_count(code, tasks, one, many)
    if machines is not None:
        queued_needs = [needs for needs, _ in tasks_by_needs][:PEERS_MAX]
        # Say why no machine suits a need, or its GPUs are withheld. The dictionary removes reasons
        # that have the same text.
        yield from {
            reason.text: reason
            for needs in queued_needs
            for reason in (*machines.why_none(needs), *machines.why_withheld(needs))
        }.values()
        # Then say who occupies the machines that would suit, and those on which tasks of this job
        # are queued already (`queuing`).
        suitable = [peer for needs in queued_needs for peer in machines.suitable(needs)]
        yield from machines.why_taken([*suitable, *machines.queuing()])


def _waits_for(
    needs: Resources, is_too_long: bool, slots: Slots, own_name: str, machines: Machines | None
) -> tuple[str, str, str]:
    """Return the code for queued tasks with these needs, and its texts for one task and for many.

    The code says what the leader itself lacks, whatever the other machines have. Cores are never
    lacking: a task that asks for more than a machine has takes all of them. `is_too_long` means
    that the leader's machine is in the grid only for a limited time, and would leave before such a
    task ends.
    """
    if lack := slots.offer.lacks(needs):
        what = f"a machine with {in_words(needs)}"
        suitable = machines.suitable(needs) if machines else []
        if machines is None or not suitable:
            return LACKS[lack], f"needs {what}", f"need {what}"
        code = LACKS[lack]
        what = f"{what}: {machines.names(suitable, 'or')}"
    elif not slots.working:
        # A machine that has slots (`total`) offers none of them while it rests.
        now = " at the moment" if slots.total else ""
        code = "no-slot"
        what = f"another machine: {own_name} runs no tasks{now}"
    elif is_too_long:
        code = "no-slot"
        what = f"another machine: {own_name} leaves too soon to finish such a task"
    elif needs.gpus:
        code = "no-free-slot"
        what = "a free core and GPU"
    else:
        code = "no-free-slot"
        what = "a free core and memory" if needs.memory_bytes else "a free core"
    return code, f"is waiting for {what}", f"are waiting for {what}"


def progress_text(reasons: list[Reason], job: bytes) -> str:
    """Return the reasons as one line for a job's progress, or "" if tasks are running.

    The jobs that hold the slots are not listed. Their times grow, so a log would get the line again
    and again.
    """
    codes = {reason.code for reason in reasons}
    if not codes.isdisjoint(RUNNING):
        return ""
    if "busy" not in codes:
        return "; ".join(reason.text for reason in reasons)
    # That the leader runs no tasks itself is not the cause if other machines would.
    texts = [reason.text for reason in reasons if reason.code not in ("busy", "no-slot")]
    return "; ".join([*texts, f"other jobs hold the slots (see: grid explain {short_id(job)})"])


def concerns_machines(reasons: Iterable[Reason], for_progress: bool) -> bool:
    """Return True if asking the machines for their resources could add to these reasons.

    A progress line shows no reasons while any of the job's tasks are running.
    """
    codes = {reason.code for reason in reasons}
    if for_progress and not codes.isdisjoint(RUNNING):
        return False
    return not codes.isdisjoint({"elsewhere", "queued", "no-slot", "no-free-slot", *LACKS.values()})
