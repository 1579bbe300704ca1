"""The grid at a glance: jobs, then machines, then the latest news, made for the terminal that there
is.

Works on what the peer's `status` says; nothing here prints. Rules: every machine is shown as long
as there is any room, in columns if need be; what is left out is counted, with the command that
shows it.
"""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any

from rich.cells import cell_len, set_cell_size

from cli.display.text import (
    COLUMN_LEAST,
    Cell,
    Line,
    bar,
    clean,
    fit,
    fit_line,
    format_age,
    format_duration,
    format_rate,
    plural,
    short,
    table,
    wrap_line,
)

WIDE = 110
"""From this width on there is room for ids, owners and addresses."""
SMALL = 15
"""With fewer lines there is room for jobs and machines alone."""
BAR_CHARS = 8
JOBS_LEAST = 4
"""Jobs that are shown however many machines there are."""
NEWS_MOST = 4
UPDATES_MOST = 3
"""Machines for which the view says in full why they should be updated."""
LIVE_STATES = ("running", "pending")
ENDED_STYLES = {"finished": "green", "failed": "red", "cancelled": "yellow", "removed": "dim"}
OWNER_CHARS_MAX = 24


def overview(
    status: Mapping[str, Any],
    width: int,
    height: int,
    *,
    rate: float | None = None,
    news: bool = True,
    footer: str = "",
) -> list[Line]:
    """Return the whole view, at most `height` lines. rate: tasks per second, where it was
    measured.
    """
    peers, jobs = list(status.get("peers", ())), in_order(status.get("jobs", ()))
    tail = _updates(status.get("updates", ()), width, height // 4) if height >= SMALL else []
    if news and height >= SMALL and (latest := list(status.get("news", ()))[-NEWS_MOST:]):
        tail += [
            [],
            *(
                news_line(float(item["at_s"]), str(item["text"]))
                for item in latest[-max(height // 10, 1) :]
            ),
        ]
    if footer and height >= SMALL:
        tail += [[], [(footer, "dim")]]
    room = height - 2 - len(tail)  # the head and a blank line
    jobs_room = min(len(jobs), JOBS_LEAST) + 2 if jobs else 0  # with titles and a blank line
    machines = _machines(peers, jobs, str(status.get("self", "")), width, max(room - jobs_room, 2))
    lines = [_head(peers, jobs, rate), []]
    if jobs:
        known = int(status.get("jobs_known") or len(jobs))
        lines += [*job_lines(jobs, width, max(room - len(machines) - 1, 2), known=known), []]
    return [fit_line(line, width) for line in [*lines, *machines, *tail][:height]]


def _head(
    peers: Sequence[Mapping[str, Any]], jobs: Sequence[Mapping[str, Any]], rate: float | None
) -> Line:
    alive = [peer for peer in peers if peer.get("state") != "gone"]
    busy, total = (sum(_cores(peer)[index] for peer in alive) for index in (0, 1))
    running = sum(job.get("state") in LIVE_STATES for job in jobs)
    words = [f"{busy} of {plural(total, 'core')} busy"]
    if running:
        words.append(f"{plural(running, 'job')} running")
    if rate:
        words.append(f"{format_rate(rate)} tasks/s")
    return [(plural(len(alive), "machine"), "bold"), (f"   {'   '.join(words)}", "")]


def _updates(updates: Sequence[Mapping[str, Any]], width: int, room: int) -> list[Line]:
    """Return why machines should be updated, in at most `room` lines and a blank one."""
    if not updates:
        return []
    lines = [
        line
        for each in updates[:UPDATES_MOST]
        for line in wrap_line([(clean(str(each["text"])), "yellow")], width)
    ]
    return [
        [],
        *lines[: room - 1],
        [(f"To update {plural(len(updates), 'machine')}, see: grid doctor", "dim")],
    ]


def news_line(at_s: float, text: str) -> Line:
    """Return a line that tells what happened when; a machine that went away stands out."""
    when = time.strftime("%H:%M:%S", time.localtime(at_s))
    first, rest, more = text.partition(";")
    return [
        (f"{when} ", "dim"),
        (first, "yellow" if first.endswith(" gone") else ""),
        (rest + more, ""),
    ]


def plain_jobs(jobs: Sequence[Mapping[str, Any]]) -> list[Line]:
    """Return all there is to say of jobs in a table for `grep` and `awk`: one line each, nothing
    cut.
    """
    return table(
        ["job", "id", "state", "done", "failed", "submitted", "by", "where"],
        [
            [
                str(job.get("name", "")),
                short(str(job.get("id", ""))),
                job_state(job),
                f"{job.get('done') or 0}/{job.get('total') or 0}",
                str(job.get("failed") or 0),
                format_age(job.get("submitted_s")),
                owner_of(job),
                _where(job, short(str(job.get("id", "")))),
            ]
            for job in jobs
        ],
    )


def plain_machines(status: Mapping[str, Any]) -> list[Line]:
    """The same of machines."""
    jobs, peers = list(status.get("jobs", ())), list(status.get("peers", ()))
    return table(
        ["machine", "id", "state", "cores", "address", "owner", "role", "version", "note"],
        [
            [
                str(peer.get("name", "")) + " (this)" * (peer.get("id") == status.get("self")),
                short(str(peer.get("id", ""))),
                str(peer.get("state", "")),
                "{}/{}".format(*_cores(peer)),
                str(peer.get("address", "")),
                owner,
                str(peer.get("role", "")),
                str(peer.get("version", "")),
                _whole_note(peer, jobs),
            ]
            for peer, owner in zip(peers, _owners(peers), strict=True)
        ],
    )


# ---- jobs
# ------------------------------------------------------------------------------------------------------------


def in_order(jobs: Sequence[Mapping[str, Any]]) -> list[Mapping[str, Any]]:
    """The jobs that are not over, then the others, the newest first."""
    return sorted(
        jobs,
        key=lambda job: (job.get("state") not in LIVE_STATES, -float(job.get("submitted_s") or 0)),
    )


def job_lines(
    jobs: Sequence[Mapping[str, Any]], width: int, height: int, *, ids: bool = False, known: int = 0
) -> list[Line]:
    """Return a table of jobs with a bar for each, and the number of those for which there is no
    room.

    ids: with the jobs' ids, however narrow it is. known: how many jobs there are, if `jobs` are not
    all.
    """
    known = max(known, len(jobs))
    shown = jobs if known < height else jobs[: height - 2]
    named = Counter(str(job.get("name", "")) for job in jobs)
    wide = width >= WIDE
    rows: list[dict[str, str | Cell]] = []
    for job in shown:
        done, total = int(job.get("done") or 0), int(job.get("total") or 0)
        id_, name = short(str(job.get("id", ""))), clean(str(job.get("name", "")))
        call = name if named[name] == 1 and " " not in name else id_
        style = ENDED_STYLES.get(str(job.get("state", "")), "cyan")
        whole = job.get("state") == "finished" and done >= total
        row: dict[str, str | Cell] = {
            "job": name if named[name] == 1 or ids or wide else f"{fit(name, COLUMN_LEAST)} {id_}"
        }
        if ids or wide:
            row["id"] = id_, "dim"
        if wide or not ids:
            row[""] = (bar(1, 1, BAR_CHARS) if whole else bar(done, total, BAR_CHARS)), style
        row["done"] = "" if not total else f"{done:,}" if whole else f"{done:,}/{total:,}"
        row["left"] = _left(job, done, total)
        if wide:
            row |= {
                "submitted": format_age(job.get("submitted_s")),
                "by": fit(owner_of(job), OWNER_CHARS_MAX),
            }
        rows.append({**row, "where": _where(job, call)})
    lines = table(list(rows[0]), [list(row.values()) for row in rows], width) if rows else []
    if len(shown) < known:
        lines.append([(f"and {plural(known - len(shown), 'more job')}: grid jobs | less", "dim")])
    return lines


def job_state(job: Mapping[str, Any]) -> str:
    """Return a job's state in words; "silent" where its leader was not heard of for a while; and if
    it ended twice.
    """
    state = "silent" if job.get("reachable") is False else str(job.get("state", ""))
    return f"{state}, two outcomes" if job.get("conflict") else state


def owner_of(row: Mapping[str, Any]) -> str:
    """Return who a peer or job belongs to: the user's name as the machine gives it, else the
    owner's short id.
    """
    return clean(
        str(row.get("owner_name") or "").partition("@")[0] or short(str(row.get("owner", "")))
    )


def _owners(peers: Sequence[Mapping[str, Any]]) -> list[str]:
    """Return each machine's owner, with the owner's id where several have one name."""
    owners = [(owner_of(peer), str(peer.get("owner", ""))) for peer in peers]
    counts = Counter(name for name, _ in set(owners))
    return [f"{name}/{short(id_)}" if counts[name] > 1 else name for name, id_ in owners]


def _left(job: Mapping[str, Any], done: int, total: int) -> Cell:
    state = job_state(job)
    if state == "running":
        elapsed_s = time.time() - float(job.get("submitted_s") or 0)
        known = 0 < done < total and not job.get("open")
        return format_duration(elapsed_s / done * (total - done)) if known else "", ""
    if state == "pending":
        return "starting", "cyan"
    return {"finished": "done", "silent": "silent"}.get(
        state, state.partition(",")[0]
    ), ENDED_STYLES.get(state, "yellow")


def _where(job: Mapping[str, Any], call: str) -> str:
    checked = job.get("verify", {}).get("checked")
    return _place(job, call) + ("" if checked is None else f" ({checked:,} checked)")


def _place(job: Mapping[str, Any], call: str) -> str:
    """Where a job runs; of one that is over: how to get at what it made, else when it ended."""
    state, files = str(job.get("state", "")), int(job.get("files") or 0)
    machines = ", ".join(map(str, job.get("machines", ())))
    if state in LIVE_STATES:
        failed = int(job.get("failed") or 0)
        return machines + (f" ({plural(failed, 'task')} failed)" if failed else "")
    if state == "removed":
        return f"removed {format_age(job.get('removed_s'))}"
    if job.get("conflict"):
        return f"ended twice: grid show {call}"
    if state == "failed":
        return f"why: grid logs {call}"
    return (
        f"{plural(files, 'file')}: grid result {call} -o ."
        if files
        else format_age(job.get("ended_s"))
    )


# ---- machines
# --------------------------------------------------------------------------------------------------------


def _machines(
    peers: Sequence[Mapping[str, Any]],
    jobs: Sequence[Mapping[str, Any]],
    own: str,
    width: int,
    height: int,
) -> list[Line]:
    """One line for each machine if there is room, else several machines on a line; those with
    something to tell come first.
    """
    names = short_names([str(peer.get("name") or short(str(peer.get("id", "")))) for peer in peers])
    names = [
        name + " (this)" * (peer.get("id") == own) for name, peer in zip(names, peers, strict=True)
    ]
    rows = [(name, peer, _note(peer, jobs)) for name, peer in zip(names, peers, strict=True)]
    if len(rows) < height:
        return _machine_table(rows, width)
    telling = [row for row in rows if row[2][0] or row[1].get("id") == own][: max(height // 3, 1)]
    lines = _machine_table(telling, width)
    others = [row for row in rows if row not in telling]
    names_width = max(cell_len(name) for name, _, _ in others)
    cores_width = max(len(_cores_of(peer)) for _, peer, _ in others)
    for bar_width in (4, 0):  # without bars there is room for more
        cell_width = names_width + 1 + (bar_width + 1) * (bar_width > 0) + cores_width + 3
        across = max((width + 3) // cell_width, 1)
        down = -(-len(others) // across)
        if down <= height - len(lines):
            break
    else:
        down = max(height - len(lines) - 1, 1)
    for index in range(down):
        line: Line = []
        for name, peer, _ in others[: down * across][index::down]:
            busy, total = _cores(peer)
            line.append((set_cell_size(name, names_width + 1), "" if busy or bar_width else "dim"))
            if bar_width:
                line.append((f"{bar(busy, total, bar_width)} ", "green"))
            line.append(
                (
                    f"{_cores_of(peer):<{cores_width}}   ",
                    "" if bar_width else "green" if busy else "dim",
                )
            )
        lines.append(fit_line(line, width))
    if (left := len(others) - down * across) > 0:
        lines.append([(f"and {plural(left, 'more machine')}: grid status | less", "dim")])
    return lines


def _machine_table(rows: Sequence[tuple[str, Mapping[str, Any], Cell]], width: int) -> list[Line]:
    wide = width >= WIDE
    return table(
        ["machine", "cores", "", *(["address", "owner", "role"] if wide else []), ""],
        [
            [
                name,
                (bar(*_cores(peer), BAR_CHARS), "green") if _cores(peer)[1] else "",
                _cores_of(peer),
                *(
                    [
                        str(peer.get("address", "")),
                        fit(owner, OWNER_CHARS_MAX),
                        str(peer.get("role", "")),
                    ]
                    if wide
                    else []
                ),
                note,
            ]
            for (name, peer, note), owner in zip(
                rows, _owners([row[1] for row in rows]), strict=True
            )
        ],
        width,
    )


def _note(peer: Mapping[str, Any], jobs: Sequence[Mapping[str, Any]]) -> Cell:
    """Return a machine's note for the terminal, where the reason for an update stands below the
    table.
    """
    text, style = _condition(peer, jobs)
    if not peer.get("update"):
        return text, style
    return "; ".join(filter(None, ["update it", text])), "red" if style == "red" else "yellow"


def _whole_note(peer: Mapping[str, Any], jobs: Sequence[Mapping[str, Any]]) -> str:
    update = f"update it: {peer['update']}" if peer.get("update") else ""
    return "; ".join(filter(None, [_condition(peer, jobs)[0], update]))


def _condition(peer: Mapping[str, Any], jobs: Sequence[Mapping[str, Any]]) -> Cell:
    """Return what there is to say of a machine beside its cores and its release."""
    state = str(peer.get("state", ""))
    if state == "gone":
        done = sum(
            dict(job.get("peers") or {}).get(peer.get("id"), 0)
            for job in jobs
            if job.get("state") in LIVE_STATES
        )
        kept = f"; its {plural(done, 'finished task')} are kept" if done else ""
        how, style = ("left", "dim") if peer.get("left") else ("gone", "red")
        return f"{how} {format_age(time.time() - float(peer.get('gone_s') or 0))}{kept}", style
    if state == "silent":
        return "does not answer", "red"
    if state == "incompatible":
        return "can't talk to this machine" + (
            "" if peer.get("update") else ", which is too old for it"
        ), "red"
    if state == "leaving":
        return "is leaving", "yellow"
    if findings := peer.get("quarantined"):
        return f"quarantined by the owner of job {short(findings[0]['job'])}: a wrong result", "red"
    if any(
        peer.get("id") in job.get("verify", {}).get("quarantined", ())
        for job in jobs
        if job.get("state") in LIVE_STATES
    ):
        return "quarantined from a running job: a wrong result", "red"
    if copy := peer.get("copy"):
        return f"a copy of it at {copy} was turned away", "yellow"
    if reason := peer.get("idle_because"):
        return str(reason), "yellow"
    whose = {"own": "only its own jobs", "trusted": "only trusted machines' jobs"}.get(
        str(peer.get("runs"))
    )
    if peer.get("sandbox") is False:
        return f"no sandbox: runs {whose or 'all jobs'}", "yellow"
    if whose:
        return f"runs {whose}", "dim"
    return ("", "") if _cores(peer)[1] else ("runs no tasks", "dim")


def _cores(peer: Mapping[str, Any]) -> tuple[int, int]:
    slots = peer.get("slots") or {}
    return int(slots.get("busy") or 0), int(slots.get("total") or 0)


def _cores_of(peer: Mapping[str, Any]) -> str:
    busy, total = _cores(peer)
    return f"{busy}/{total}" if total else ""


def short_names(names: Sequence[str]) -> list[str]:
    """Host names without their domains, as long as they still tell the machines apart."""
    cut = [name.partition(".")[0] or name for name in names]
    return cut if len(set(cut)) == len(set(names)) else list(names)
