"""Implements `grid jobs`, `grid show`, `grid cancel`, `grid start` and `grid explain`.

Each command sends a request to this machine's peer, and formats the reply.
"""

from __future__ import annotations

import sys
import time
from contextlib import suppress

from msgspec import UNSET

from cli.commands.results import ending_lines
from cli.display.console import console, is_terminal, size, stdout_width
from cli.display.jobs import (
    LIVE_STATES,
    in_order,
    job_lines,
    owner_of,
    plain_jobs,
    remark_lines,
    time_running,
)
from cli.display.text import (
    Lines,
    Row,
    format_age,
    listed,
    one_line,
    short,
    table,
    wrap_lines,
)
from cli.display.verify import checks_of, name_in
from cli.errors import Exit
from cli.options import (
    ALL,
    JOB_HELP,
    JOBS,
    JSON,
    LAST_JOB,
    STATE,
    complete_job,
    job_rows,
    listed_jobs,
    open_client,
    open_job,
    resolve_job,
    show_notes,
)
from cli.parameters import Repeated, argument, option
from cli.records import Findings, JobList, JobState, NotableTasks, OfJob, UnreadableItem
from grid.ipc.answers.jobs import (
    Cancelled,
    Description,
    Explanation,
    Started,
    time_queued,
    time_taken,
)
from grid.ipc.control_client import Client, ControlError, plain, typed
from grid.ipc.phrases import format_size

UNREADABLE_SHOWN_MAX = 5
"""`grid jobs` warns about stored data that this machine can't read. It shows at most this many
warnings, because more would push the list of jobs off the screen.
"""
MACHINES_SHOWN_MAX = 8
"""The row "ran on" names at most this many machines. The table of finished tasks has them all."""
TRACE_WAIT_S = 1.0
"""The time for which `grid show` and `grid explain` wait for other machines' parts of a trace. They
then use the parts at hand.
"""
RECOVERED = "yes: the job continued although most machines with a copy of it were gone"
CANCELS_AT_ONCE_MAX = 64
"""The number of running jobs that `grid cancel` stops at the same time."""


def jobs(
    words: Repeated = JOBS,
    every: bool = ALL,
    state: Repeated = STATE,
    json: bool = JSON,
) -> None:
    """List the grid's jobs or the selected ones, with unfinished jobs first and then the newest."""
    from grid.replication import aside

    # `words` are ids, names or patterns, and `every` is `--all`. Both branches leave `rows` as
    # plain dicts, newest first, which is the form that `--json` prints.
    if words or every or state:
        from cli.selection import STATES, select

        with select("jobs", words, every, state) as selection:
            home, selected_ids, all_rows = (
                selection.home,
                set(selection.jobs),
                selection.rows.values(),
            )
        rows = plain([row for row in reversed(all_rows) if row.id in selected_ids])
        # A plain name selects only its newest job, so mention the other jobs of that name.
        selection.mention_namesakes(all_rows, STATES, "not shown")
        if not (selected_ids or json):
            return
    else:
        home, client = open_client()
        with client:
            rows = listed_jobs(client)
    # These are the stored items that this machine's peer could not read, and has set aside.
    unreadable = aside.unreadable(home.path)
    if json:
        console.record(JobList(rows, [UnreadableItem(*item) for item in unreadable]))
        return
    sorted_jobs = in_order(job_rows(rows))
    if not sorted_jobs:
        console.say("no jobs yet. Submit one: grid submit JOB.py")
    elif is_terminal(sys.stdout):
        width, height = size()
        console.lines(job_lines(sorted_jobs, width, height - 2, ids=True))
    else:
        console.lines(plain_jobs(sorted_jobs))
    for item in unreadable[:UNREADABLE_SHOWN_MAX]:
        console.warn(f"{item.path} is kept but not used: {item.reason}. Try: {item.hint}")
    if len(unreadable) > UNREADABLE_SHOWN_MAX:
        console.warn(f"{len(unreadable)} items in all can't be read. List them: grid doctor")


def show(job: str = LAST_JOB, json: bool = JSON) -> None:
    """Show a job's progress, the machines that keep it, and the work that each did."""
    with open_job(job) as (_, client, job_id):
        # With `reach`, the peer also finds out which machines still have an ended job and its
        # files. That fills in `kept_on` and `unreachable_files`, which are otherwise UNSET.
        answer = client.call("show", job=job_id, reach=True)
        findings, remarks, _ = findings_of(client, job_id)
    if json:
        console.record(answer, findings)
    else:
        description = typed(Description, answer)
        parts = (
            _properties(description),
            _stages(description),
            _finished_tasks(description),
            remarks,
        )
        # A blank line separates the parts.
        console.lines([line for part in parts if part for line in ([], *part)][1:])


def _properties(job: Description) -> Lines:
    """Return a table without titles, which has a row for each property that the job has."""
    # Several machines keep a copy of each job. If a network fault separates them, the job may
    # continue in two places. Each continuation is called a branch, and `conflicts` lists the
    # branches other than the one shown.
    other_branches = [
        f"{each.state} on {name_in(job, each.leader)}" for each in job.conflicts or ()
    ]
    uncopied = outcomes = ""
    if job.uncopied_bytes:
        uncopied = f"{format_size(job.uncopied_bytes)}, which so far only one machine has"
    if other_branches:
        outcomes = (
            f"{len(other_branches) + 1}, since the job continued in two places. "
            f"The other outcome: {listed(other_branches)}"
        )
    fields = {
        "job": job.name,
        "id": job.id,
        "owner": owner_of(job),
        "state": job.state,
        "waits for": ", ".join(job.waits_for or ()),
        "in place": job.in_place or "",
        "paused": job.paused or "",
        "exit": "" if job.exit_code is None else str(job.exit_code),
        "submitted": format_age(job.submitted_s),
        "queued for": time_queued(job),
        "running for" if job.state in LIVE_STATES else "took": time_running(job),
        "ended after": "" if job.started_s else time_taken(job),
        "error": job.error,
        "runs on": _machines(job),
        "copies on": _replica_names(job),
        "needs": ", ".join(job.needs),
        "priority": str(job.priority or ""),
        "gpus": f"{job.gpus:g} per task" if job.gpus else "",
        "verify": checks_of(job),
        "not copied": uncopied,
        "files": _files(job),
        "kept until": _kept_until(job),
        # A branch id's first 16 characters give the point at which the branch began. Branches may
        # share that point, so the part after these characters is shown.
        "branch": short(job.branch[16:]) if job.branch and other_branches else "",
        "recovered": RECOVERED if job.recovered and job.state != "cancelled" else "",
        "outcomes": outcomes,
        "remarks": "\n".join(remark.text for remark in job.remarks or ()),
    }
    if job.state not in LIVE_STATES:
        fields["ran on"] = fields.pop("runs on")
    rows: list[Row] = []
    for title, value in fields.items():
        for number, line in enumerate(value.splitlines()):
            label = title if number == 0 else ""
            rows.append([(label, "dim"), line])
    return table(["", ""], rows)[1:]


def _machines(job: Description) -> str:
    """Name the job's leader, and then the other machines that have run its tasks."""
    if not job.leader:
        return f"no machine now. To see why, type: grid explain {short(job.id)}"
    helpers = [
        name_in(job, peer)
        for peer, tally in job.peers.items()
        if peer != job.leader and (tally.done or tally.executed)
    ]
    role = " (the script)" if helpers else ""
    # An epoch is a numbered period during which one machine leads the job.
    epoch = f" (epoch {job.epoch})" if job.conflicts else ""
    return listed([name_in(job, job.leader) + role + epoch, *helpers], MACHINES_SHOWN_MAX)


def _replica_names(job: Description) -> str:
    """Name the machines that have a copy of a job, and on a second line its former replicas.

    `replicas` are the machines that keep the job's log. For an ended job, `kept_on` says which
    reachable machines really have its results. If output files are unreachable, the second line
    also names the machines that ran the job's tasks (`peers`).
    """
    if job.kept_on is UNSET:
        return ", ".join(name_in(job, peer) for peer in job.replicas)
    names = ", ".join(sorted(name_in(job, peer) for peer in job.kept_on))
    candidates = list(job.replicas)
    if job.unreachable_files:
        candidates += job.peers
    ever_involved = dict.fromkeys(candidates)
    if former_names := [name_in(job, peer) for peer in ever_involved if peer not in job.kept_on]:
        return f"{names}\nformerly {listed(former_names, MACHINES_SHOWN_MAX)}".strip()
    return names


def _files(job: Description) -> str:
    if not job.files or job.unreachable_files is UNSET:
        return str(job.files or "")
    if not job.unreachable_files:
        return f"{job.files}, all within reach"
    return (
        f"{job.files}, of which {job.unreachable_files} can't be reached. "
        "Start the job's former machines, or submit it again"
    )


def _kept_until(job: Description) -> str:
    """Return the time at which the machine that answered will remove an ended job."""
    if not job.kept_until_s:
        return ""
    when = time.strftime("%Y-%m-%d %H:%M", time.localtime(job.kept_until_s))
    if job.kept_until_fetched:
        when = f"its files are downloaded, and at least until {when}"
    return f"{when}, unless disk space runs short"


def _stages(job: Description) -> Lines:
    rows = [
        [str(s.index), s.name, f"{s.done}/{s.total}", str(s.failed)] for s in job.stages if s.total
    ]
    # The column of stage numbers has a title only after failures, when the user needs the number
    # for `grid logs --task`.
    title = "stage" if any(stage.failed for stage in job.stages) else ""
    return table([title, "function", "done", "failed"], rows) if rows else []


def _finished_tasks(job: Description) -> Lines:
    rows = [[name_in(job, peer), str(each.done)] for peer, each in job.peers.items() if each.done]
    return table(["machine", "tasks finished"], rows) if rows else []


def cancel(
    words: Repeated = JOBS,
    every: bool = ALL,
    state: Repeated = STATE,
    force: bool = option(help="Cancel another owner's job (needs the admin role)."),
    json: bool = JSON,
) -> None:
    """Cancel jobs. With --json, each job gets one line."""
    from cli.selection import select

    def begin_others(job: str) -> None:
        """Cancel the further running jobs too, since each may take half a minute to stop."""
        position = selection.jobs.index(job)
        for other in selection.jobs[position + 1 : position + CANCELS_AT_ONCE_MAX]:
            if other not in begun:
                begun.add(other)
                # A refusal is reported when it is that job's turn.
                with suppress(ControlError):
                    selection.client.call("begin_cancel", job=other, force=force)

    def cancel_one(job: str) -> None:
        if job not in queued:
            begin_others(job)
        stream = selection.client.stream("cancel", job=job, force=force)
        show_notes(stream)
        answer = stream.result
        if json:
            console.record(OfJob(job), answer)
        else:
            console.say(f"{selection.label(job)} is {typed(Cancelled, answer).state}")

    begun: set[str] = set()
    with select("cancel", words, every, state) as selection:
        # Queued and later jobs go first, or they would start in the slots of the others.
        queued = {job for job, row in selection.rows.items() if row.state == "pending"}
        selection.jobs.reverse()
        selection.jobs.sort(key=lambda job: job not in queued)
        selection.each(cancel_one)
        # A plain name has selected only its newest job. Mention others of that name that go on.
        if selection.names:
            with suppress(ControlError):
                rows = job_rows(selection.client.call("jobs"))
                selection.mention_namesakes(rows, LIVE_STATES, "still queued or running")
    raise Exit(selection.status)


def start(
    job: list[str] = argument(metavar="JOB...", help=JOB_HELP, autocompletion=complete_job),
    json: bool = JSON,
) -> None:
    """Run queued jobs now, although they wait for other machines.

    A job that no working machine fits starts without the GPUs, memory and tags that it asked for.
    One that waits beside a nearly full GPU of your own machine gets that GPU.
    After this machine was off or asleep, the jobs that it had queued wait for another machine that
    keeps them, because they may have run or been cancelled meanwhile. With --json, each job gets
    one line.
    """
    home, client = open_client()
    with client:
        for text in job:
            job_id = resolve_job(home, client, text, own=True)
            reasons = () if json else client.ask(Explanation, "explain", job=job_id).reasons
            answer = client.ask(Started, "start", job=job_id)
            if json:
                console.record(answer)
            elif answer.is_started:
                console.say(
                    f"{text} no longer waits for a machine that fits it, and gets none of the "
                    f"GPUs, memory or tags that it asked for. See: grid status {short(job_id)}"
                )
            elif answer.was_held:
                console.say(
                    f"{text} is in this machine's queue again. Without its other machines, its "
                    f"output is held back for a while. See: grid status {short(job_id)}"
                )
            elif any(reason.code == "gpu-full" for reason in reasons):
                console.say(
                    f"{text} may now take a GPU that is over half full. "
                    f"See: grid status {short(job_id)}"
                )
            else:
                console.say(
                    f"nothing has changed, because {text} has begun, or waits only for its turn. "
                    f"See: grid status {short(job_id)}"
                )


def explain(job: str = LAST_JOB, json: bool = JSON) -> None:
    """Say why a job's tasks are waiting or how it ended."""
    with open_job(job) as (_, client, job_id):
        answer = client.call("explain", job=job_id)
        description = client.ask(Description, "show", job=job_id)
        ending = (
            []
            if json or description.state in LIVE_STATES
            else ending_lines(client, job_id, description)
        )
        findings, remarks, _ = findings_of(client, job_id)
    if json:
        console.record(JobState(job_id, description.state), answer, findings)
        return
    explanation = typed(Explanation, answer)
    if lines := ending or [[(reason.text or reason.code, "")] for reason in explanation.reasons]:
        console.lines(lines)
    else:
        console.say("no task is waiting")
    if not ending:
        console.lines(remark_lines(description))
    if remarks:
        console.lines(remarks)
    if description.state == "running":
        console.note(f"to see where the script and the tasks are: grid stack {short(job_id)}")
    elif description.state == "failed":
        console.lines([[(f"For all of its output, type: grid logs {short(job_id)}", "dim")]])
    for update in explanation.updates or ():
        console.lines([[(update.text, "yellow")]])


def findings_of(client: Client, job: str) -> tuple[Findings, Lines, NotableTasks]:
    """Return the advice on a job as a JSON record and as lines, and its running and failed tasks.

    All come from the job's trace, the timeline of what each machine did, and are empty without one.
    """
    from cli.trace.advice import advice, notable_tasks
    from cli.trace.reading import TraceReader

    try:
        trace = TraceReader(job).read(client, TRACE_WAIT_S)
    except ControlError:
        return Findings(None, []), [], NotableTasks([], [], [])
    job_advice = advice(trace)
    lines: Lines = [[("advice: ", "yellow"), (job_advice.text, "")]] if job_advice else []
    if missing := trace.missing_text():
        lines.append([(one_line(missing), "dim")])
    if width := stdout_width():
        lines = wrap_lines(lines, width)
    return Findings(job_advice, trace.missing()), lines, notable_tasks(trace)
