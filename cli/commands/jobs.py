"""Implements `grid jobs`, `grid show`, `grid cancel` and `grid explain`.

Each command sends a request to this machine's peer, and formats the reply.
"""

from __future__ import annotations

import json as jsonlib
import sys
import time
from collections.abc import Mapping
from typing import Annotated, Any

import typer

from cli.commands.watching.ending import ending_lines
from cli.display.console import console, is_terminal, size
from cli.display.overview import LIVE_STATES, in_order, job_lines, owner_of, plain_jobs
from cli.display.text import Cell, format_age, listed, short, table
from cli.display.verify import checks_of
from cli.options import Debug, JobArgument, Json, LastJob, open_client, resolve_job
from cli.trace.findings import Findings
from grid.ipc.phrases import format_duration, format_size
from grid.replication import aside

UNREADABLE_SHOWN_MAX = 5
"""`grid jobs` warns about stored data that this machine can't read. It shows at most this many
warnings, because more would push the list of jobs off the screen.
"""
MACHINES_SHOWN_MAX = 8
"""The row "ran on" names at most this many machines. The table of finished tasks has them all."""


def jobs(json: Json = False, debug: Debug = False) -> None:
    """List the grid's jobs, with running jobs first and then the newest."""
    home, client = open_client()
    with client:
        stream = client.stream("jobs", older=True)
        older = [row for _, batch, _ in stream for row in batch["jobs"]]
    found = (
        sorted([*stream.result, *older], key=lambda row: -row["submitted_s"])
        if older
        else stream.result
    )
    unreadable = aside.unreadable(home.path)
    if json:
        console.record({"jobs": found, "unreadable": [item._asdict() for item in unreadable]})
        return
    if not found:
        console.say("no jobs yet. Submit one: grid submit JOB.py")
    elif is_terminal(sys.stdout):
        width, height = size()
        console.lines(job_lines(in_order(found), width, height - 2, ids=True))
    else:
        console.lines(plain_jobs(in_order(found)))
    for item in unreadable[:UNREADABLE_SHOWN_MAX]:
        console.say(
            f"warning: {item.path} is kept but not used: {item.reason}. Try: {item.hint}", "yellow"
        )
    if len(unreadable) > UNREADABLE_SHOWN_MAX:
        console.say(
            f"warning: {len(unreadable)} items in all can't be read. List them: grid doctor",
            "yellow",
        )


def show(job: LastJob = "last", json: Json = False, debug: Debug = False) -> None:
    """Show a job's progress, the machines that keep it, and the work that each did."""
    home, client = open_client()
    with client:
        full = resolve_job(home, client, job)
        found = client.call("show", job=full)
        findings = Findings.read(client, full)
    if json:
        console.record(found | findings.keys)
    else:
        _show(found)
        if findings.lines:
            console.lines([[], *findings.lines])


def _show(job: Mapping[str, Any]) -> None:
    """Print the daemon's reply to `show` as tables of properties, stages and machines."""
    names = dict(job.get("names") or {})

    def name(peer: object) -> str:
        return str(names.get(str(peer)) or short(str(peer)))

    leader = job.get("leader")
    # Several machines keep a copy of each job. If a network fault separates them, the job may
    # continue in two places. Each continuation is called a branch, and "conflicts" lists the
    # branches other than the one shown. An epoch is a numbered period during which one machine
    # leads the job.
    split = bool(job.get("conflicts"))
    uncopied = int(job.get("uncopied_bytes") or 0)
    epoch = f" (epoch {job.get('epoch', 0)})" if split else ""
    helpers = [
        name(peer)
        for peer, tally in dict(job.get("peers") or {}).items()
        if peer != leader and (tally.get("done") or tally.get("executed"))
    ]
    role = " (the script)" if helpers else ""
    took = ""
    if job.get("ended_s") and job.get("submitted_s"):
        took = format_duration(job["ended_s"] - job["submitted_s"])
    recovered = "yes: the job continued although most machines with a copy of it were gone"
    fields = {
        "job": str(job.get("name", "")),
        "id": str(job.get("id", "")),
        "owner": owner_of(job),
        "state": str(job.get("state", "")),
        "exit": "" if job.get("exit_code") is None else str(job["exit_code"]),
        "submitted": format_age(job.get("submitted_s")),
        "took": took,
        "error": str(job.get("error") or ""),
        "runs on": listed([f"{name(leader)}{role}{epoch}", *helpers], MACHINES_SHOWN_MAX)
        if leader
        else "no machine now. To see why, type: grid explain",
        "copies on": ", ".join(map(name, job.get("replicas", ()))),
        "needs": ", ".join(job.get("needs", ())),
        "priority": str(job.get("priority") or ""),
        "gpus": f"{job['gpus']:g} per task" if job.get("gpus") else "",
        "verify": checks_of(job),
        "not copied": f"{format_size(uncopied)}, which so far only one machine has"
        if uncopied
        else "",
        "files": str(job.get("files") or ""),
        "kept until": _kept_until(job),
        # A branch id's first 16 characters give the point at which the branch began. Branches may
        # share that point, so the part after these characters is shown.
        "branch": short(str(job.get("branch") or "")[16:]) if split else "",
        "recovered": recovered if job.get("recovered") else "",
        "outcomes": _outcomes(job, name),
    }
    if job.get("state") not in ("running", "pending"):
        fields["ran on"] = fields.pop("runs on")
    properties: list[list[str | Cell]] = [
        [("" if number else title, "dim"), line]
        for title, value in fields.items()
        for number, line in enumerate(value.splitlines())
    ]
    _titles, *lines = table(["", ""], properties)
    if stages := list(job.get("stages", ())):
        rows = [
            [
                str(s.get("index")),
                str(s.get("name", "")),
                f"{s.get('done', 0)}/{s.get('total')}",
                str(s.get("failed", 0)),
            ]
            for s in stages
        ]
        # A stage is the set of tasks of one `map` or one submitted function. The column of stage
        # numbers has a title only after failures, when the user needs the number for `grid logs
        # --task`.
        title = "stage" if any(s.get("failed") for s in stages) else ""
        lines += [[], *table([title, "function", "done", "failed"], rows)]
    if rows := [
        [name(id_), str(peer["done"])]
        for id_, peer in dict(job.get("peers") or {}).items()
        if peer.get("done")
    ]:
        lines += [[], *table(["machine", "tasks finished"], rows)]
    console.lines(lines)


def _kept_until(job: Mapping[str, Any]) -> str:
    """Return the time at which the machine that answered will remove an ended job."""
    if "kept_until_s" not in job:
        return ""
    when = time.strftime("%Y-%m-%d %H:%M", time.localtime(job["kept_until_s"]))
    return f"{when}, unless disk space runs short"


def _outcomes(job: Mapping[str, Any], name: Any) -> str:
    """Describe how the job's other branches ended, or return "" if it has only one branch."""
    others = [
        f"{each.get('state')} on {name(each.get('leader', ''))}"
        for each in job.get("conflicts", ())
    ]
    return (
        f"{len(others) + 1}, since the job continued in two places. "
        f"The other outcome: {listed(others)}"
        if others
        else ""
    )


def cancel(
    job: JobArgument,
    force: Annotated[
        bool, typer.Option("--force", help="Cancel another owner's job (needs the admin role).")
    ] = False,
    json: Json = False,
    debug: Debug = False,
) -> None:
    """Cancel a job, from any machine of the grid."""
    home, client = open_client()
    with client:
        full = resolve_job(home, client, job, own=True)
        found = client.call("cancel", job=full, force=force) or {}
    if json:
        console.record({"job": full, **found})
    else:
        console.say(f"job {short(full)} is {found.get('state', 'cancelled')}")


def explain(job: LastJob = "last", json: Json = False, debug: Debug = False) -> None:
    """Say why a job's tasks are waiting or how it ended, and where its time went."""
    home, client = open_client()
    with client:
        full = resolve_job(home, client, job)
        found = client.call("explain", job=full)
        shown = client.call("show", job=full)
        has_ended = shown.get("state") not in LIVE_STATES
        ending = ending_lines(client, full, shown) if has_ended and not json else []
        findings = Findings.read(client, full)
    if json:
        console.record({"job": full, "state": shown.get("state"), **found, **findings.keys})
        return
    reasons = list(found.get("reasons", ()))
    if ending:
        console.lines(ending)
    elif reasons:
        console.lines(
            [[(str(reason.get("text") or jsonlib.dumps(reason)), "")] for reason in reasons]
        )
    else:
        console.say("no task is waiting")
    if findings.lines:
        console.lines(findings.lines)
    if shown.get("state") == "running":
        console.say(f"to see where the script and the tasks are: grid stack {short(full)}", "dim")
    for update in found.get("updates", ()):
        console.lines([[(str(update["text"]), "yellow")]])
