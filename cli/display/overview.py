"""Builds the overview of jobs, machines and recent events for `grid status`, `jobs` and `join`.

The input is the peer's reply to a `status` request. In that reply, "peers" lists the grid's
machines and "news" lists recent events. The functions return styled lines and print nothing.

The overview adapts to the terminal's size. If there are too many machines for one line each, they
are arranged in columns. If some jobs or machines still don't fit, a last line counts them. That
line also gives the command that lists them all.
"""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any

from rich.cells import cell_len, set_cell_size

from cli.display import links, offers
from cli.display.text import (
    CELL_CHARS_MAX,
    COLUMN_LEAST,
    Cell,
    Line,
    clean,
    fit,
    fit_line,
    format_age,
    listed,
    one_line,
    short,
    table,
    wrap_line,
)
from grid.ipc.phrases import bar, format_duration, format_rate, plural
from grid.peer.rest.times import in_words

WIDE = 110
"""On a terminal with at least this many columns, ids, owners and addresses are shown too."""
NARROW = 70
"""On a terminal with fewer columns than this, a machine's link is part of its remark."""
SMALL = 15
"""On a terminal with fewer lines than this, only jobs and machines are shown."""
BAR_CHARS = 8
JOBS_LEAST = 4
"""The number of jobs for which room is reserved, however many machines there are."""
NEWS_MOST = 4
UPDATES_MOST = 3
"""The overview explains why a machine needs an update, but for at most this many machines."""
LIVE_STATES = ("running", "pending")
ENDED_STYLES = {"finished": "green", "failed": "red", "cancelled": "yellow", "removed": "dim"}
OWNER_CHARS_MAX = 24
OFFER_CHARS_MAX = 14
"""The width of a machine's tags or GPUs. It is doubled on a wide terminal."""


def overview(
    status: Mapping[str, Any],
    width: int,
    height: int,
    *,
    rate: float | None = None,
    news: bool = True,
    footer: str = "",
) -> list[Line]:
    """Return the whole overview in at most `height` lines.

    `rate` is the number of tasks per second, if the caller has measured it. `news` selects whether
    recent events are shown.
    """
    peers, jobs = list(status.get("peers", ())), in_order(status.get("jobs", ()))
    tail = []
    if height >= SMALL or status.get("alone"):
        tail += links.warning_lines(status, width, height // 4)
    if height >= SMALL:
        tail += _updates(status.get("updates", ()), width, height // 4)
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
    # The summary line and the blank line after it take two lines.
    room = height - 2 - len(tail)
    # The table of jobs needs two more lines, for its titles and a blank line.
    jobs_room = min(len(jobs), JOBS_LEAST) + 2 if jobs else 0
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
    unreachable = sum(peer.get("link") == "unreachable" for peer in alive)
    alive = [peer for peer in alive if peer.get("link") != "unreachable"]
    busy, total = (sum(_cores(peer)[index] for peer in alive) for index in (0, 1))
    running = sum(job.get("state") in LIVE_STATES for job in jobs)
    words = [f"{busy} of {plural(total, 'core')} busy"]
    if running:
        words.append(f"{plural(running, 'job')} running")
    if rate:
        words.append(f"{format_rate(rate)} tasks/s")
    return [
        (plural(len(alive), "machine"), "bold"),
        *[(f"   {unreachable} unreachable", "red")] * (unreachable > 0),
        (f"   {'   '.join(words)}", ""),
    ]


def _updates(updates: Sequence[Mapping[str, Any]], width: int, room: int) -> list[Line]:
    """Return a blank line, followed by up to `room` lines that say why machines need an update."""
    if not updates:
        return []
    lines = [
        line
        for each in updates[:UPDATES_MOST]
        for line in wrap_line([(one_line(str(each["text"])), "yellow")], width)
    ]
    return [
        [],
        *lines[: room - 1],
        [(f"To update {plural(len(updates), 'machine')}, see: grid doctor", "dim")],
    ]


def news_line(at_s: float, text: str) -> Line:
    """Return the line for an event and its time. The loss of a machine is highlighted."""
    when = time.strftime("%H:%M:%S", time.localtime(at_s))
    first, rest, more = one_line(text).partition(";")
    return [
        (f"{when} ", "dim"),
        (first, "yellow" if first.endswith(" gone") else ""),
        (rest + more, ""),
    ]


def plain_jobs(jobs: Sequence[Mapping[str, Any]]) -> list[Line]:
    """Return a table with one untruncated line per job, suitable for `grep` and `awk`."""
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
    """Return a table with one untruncated line per machine, suitable for `grep` and `awk`."""
    jobs, peers = list(status.get("jobs", ())), list(status.get("peers", ()))
    offered = offers.columns(peers, models=True, chars_max=CELL_CHARS_MAX)
    return table(
        [
            *("machine", "id", "state", "cores", "address", "owner", "role", "version", "link"),
            *offered,
            "note",
        ],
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
                str(peer.get("link") or ""),
                *cells,
                _whole_note(peer, jobs),
            ]
            for peer, owner, *cells in zip(
                peers, owner_names(peers), *offered.values(), strict=True
            )
        ],
    )


# ---- jobs ----


def in_order(jobs: Sequence[Mapping[str, Any]]) -> list[Mapping[str, Any]]:
    """Return the jobs sorted with unfinished jobs first, and newest first within each group."""
    return sorted(
        jobs,
        key=lambda job: (job.get("state") not in LIVE_STATES, -float(job.get("submitted_s") or 0)),
    )


def job_lines(
    jobs: Sequence[Mapping[str, Any]], width: int, height: int, *, ids: bool = False, known: int = 0
) -> list[Line]:
    """Return a table of jobs with progress bars, and a count of the jobs that don't fit.

    If `ids` is true, the jobs' ids are shown even on a narrow terminal. `known` is the total number
    of jobs, in case `jobs` holds only some of them.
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
    """Return a job's state as text.

    The state is "silent" if the machine that coordinates the job has not been heard from for a
    while. "two outcomes" is appended if the job continued on both sides of a network split and
    ended on both.
    """
    state = "silent" if job.get("reachable") is False else str(job.get("state", ""))
    return f"{state}, two outcomes" if job.get("conflict") else state


def owner_of(row: Mapping[str, Any]) -> str:
    """Return the user name of a machine's or job's owner, or else the owner's short id."""
    return clean(
        str(row.get("owner_name") or "").partition("@")[0] or short(str(row.get("owner", "")))
    )


def owner_names(peers: Sequence[Mapping[str, Any]]) -> list[str]:
    """Return the name of each machine's owner. An id is added if two owners have the same name."""
    owners = [(owner_of(peer), str(peer.get("owner", ""))) for peer in peers]
    counts = Counter(name for name, _ in set(owners))
    return [f"{name}/{short(id_)}" if counts[name] > 1 else name for name, id_ in owners]


def _left(job: Mapping[str, Any], done: int, total: int) -> Cell:
    """Return the cell with a running job's estimated remaining time, or else with its state."""
    state = job_state(job)
    if state == "running":
        elapsed_s = time.time() - float(job.get("submitted_s") or 0)
        known = 0 < done < total and not job.get("open")
        return format_duration(elapsed_s / done * (total - done)) if known else "", ""
    if state == "pending":
        return "starting", "cyan"
    text = "done" if state == "finished" else state.partition(",")[0]
    return text, ENDED_STYLES.get(state, "yellow")


def _where(job: Mapping[str, Any], call: str) -> str:
    checked = job.get("verify", {}).get("checked")
    remarks = [] if checked is None else [f"{checked:,} checked"]
    if job.get("state") in LIVE_STATES:
        if priority := job.get("priority"):
            remarks.append(f"priority {priority}")
        if gpus := job.get("gpus"):
            remarks.append(f"{plural(gpus, 'GPU')} per task")
    return _place(job, call) + (f" ({', '.join(remarks)})" if remarks else "")


def _place(job: Mapping[str, Any], call: str) -> str:
    """Return the text for the column "where".

    For a running job, the text lists its machines. For an ended job, it is a command that shows the
    error or the files, or else lists the machines too. `call` is the name or id by which that
    command refers to the job.
    """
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
    return f"{plural(files, 'file')}: grid result {call} -o ." if files else machines


# ---- machines ----


def _machines(
    peers: Sequence[Mapping[str, Any]],
    jobs: Sequence[Mapping[str, Any]],
    own: str,
    width: int,
    height: int,
) -> list[Line]:
    """Return one line per machine if they fit into `height` lines.

    Otherwise this machine (`own`) and the machines that have a remark (see `_note`) come first, and
    the rest are arranged in columns.
    """
    names = short_names([str(peer.get("name") or short(str(peer.get("id", "")))) for peer in peers])
    names = [
        name + " (this)" * (peer.get("id") == own) for name, peer in zip(names, peers, strict=True)
    ]
    rows = [(name, peer, _note(peer, jobs)) for name, peer in zip(names, peers, strict=True)]
    if len(rows) < height:
        return _machine_table(rows, width, height)
    notable = [row for row in rows if row[2][0] or row[1].get("id") == own][: max(height // 3, 1)]
    lines = _machine_table(notable, width, height // 2)
    others = [row for row in rows if row not in notable]
    names_width = max(cell_len(name) for name, _, _ in others)
    cores_width = max(len(_cores_of(peer)) for _, peer, _ in others)
    # If the machines don't fit with bars, try again without them.
    for bar_width in (4, 0):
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


def _machine_table(
    rows: Sequence[tuple[str, Mapping[str, Any], Cell]], width: int, height: int
) -> list[Line]:
    """Return a table of machines. If it has no room for the reasons why machines are idle, these
    follow it, as far as they fit into `height` lines.
    """
    wide, peers = width >= WIDE, [peer for _, peer, _ in rows]
    offered = offers.columns(peers, models=wide, chars_max=OFFER_CHARS_MAX * (1 + wide))
    if width < NARROW:
        offered.pop("memory", None)
    # A link is nearly always direct, so its column is the first to give way to GPUs and tags.
    has_room = width >= NARROW and not {"gpus", "tags"}.intersection(offered)
    has_links = has_room and any(peer.get("link") for peer in peers)
    lines = table(
        [
            *("machine", "cores", ""),
            *offered,
            *(["address", "owner", "role"] if wide else []),
            *["link"] * has_links,
            "",
        ],
        [
            [
                name,
                (bar(*_cores(peer), BAR_CHARS), "green") if _cores(peer)[1] else "",
                _cores_of(peer),
                *cells,
                *(
                    [
                        str(peer.get("address", "")),
                        fit(owner, OWNER_CHARS_MAX),
                        str(peer.get("role", "")),
                    ]
                    if wide
                    else []
                ),
                *_link_and_note(peer, note, has_links),
            ]
            for (name, peer, note), owner, *cells in zip(
                rows, owner_names(peers), *offered.values(), strict=True
            )
        ],
        width,
    )
    cut: dict[str, list[str]] = {}
    for (name, peer, _), line in zip(rows, lines[1:], strict=True):
        reason = one_line(str(peer.get("idle_because") or ""))
        if reason not in "".join(text for text, _ in line):
            cut.setdefault(reason, []).append(name)
    below = [
        line
        for reason, names in cut.items()
        for line in wrap_line([(clean(f"{listed(names)}: {reason}"), "yellow")], width)
    ]
    return lines + below[: max(height - len(lines), 0)]


def _link_and_note(peer: Mapping[str, Any], note: Cell, has_column: bool) -> list[Cell]:
    """Return the last cells of a machine's row. Without a column for the link, a relay is named in
    the remark, unless the machine has another remark.
    """
    link = links.link_cell(peer)
    if has_column:
        return [link, ("", "") if note == link else note]
    return [link if peer.get("link") == "relayed" and not note[0] else note]


def _note(peer: Mapping[str, Any], jobs: Sequence[Mapping[str, Any]]) -> Cell:
    """Return the remark that a terminal shows beside a machine.

    The remark doesn't say why a machine needs an update. `_updates` shows that below the table.
    """
    text, style = _condition(peer, jobs)
    text = "; ".join(filter(None, [text, _departure(peer)]))
    if not peer.get("update"):
        return text, style
    return "; ".join(filter(None, ["update it", text])), "red" if style == "red" else "yellow"


def _whole_note(peer: Mapping[str, Any], jobs: Sequence[Mapping[str, Any]]) -> str:
    update = f"update it: {peer['update']}" if peer.get("update") else ""
    relayed = links.relayed(peer, CELL_CHARS_MAX) if peer.get("link") == "relayed" else ""
    condition = peer.get("unreachable_because") or _condition(peer, jobs)[0]
    return "; ".join(filter(None, [relayed, condition, _departure(peer), update]))


def _departure(peer: Mapping[str, Any]) -> str:
    """Return a remark on when a borrowed machine leaves, unless its reason for resting says so."""
    if not peer.get("until_s"):
        return ""
    text = f"leaves by {in_words(peer['until_s'], time.time())}"
    return "" if text in str(peer.get("idle_because")) else text


def _condition(peer: Mapping[str, Any], jobs: Sequence[Mapping[str, Any]]) -> Cell:
    """Return a remark on a machine's state, such as "does not answer". It may be empty."""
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
    if peer.get("link") == "unreachable":
        return links.link_cell(peer)
    if state == "silent":
        return "does not answer", "red"
    if state == "incompatible":
        why = "" if peer.get("update") else ", because this machine is too old"
        return f"can't talk to this machine{why}", "red"
    if state == "leaving":
        return "is leaving", "yellow"
    if findings := peer.get("quarantined"):
        job_id = short(findings[0]["job"])
        return f"quarantined by the owner of job {job_id} for a wrong result", "red"
    if any(
        peer.get("id") in job.get("verify", {}).get("quarantined", ())
        for job in jobs
        if job.get("state") in LIVE_STATES
    ):
        return "quarantined from a running job for a wrong result", "red"
    if copy := peer.get("copy"):
        return f"a duplicate of this peer at {copy} was refused", "yellow"
    if reason := peer.get("idle_because"):
        return one_line(str(reason)), "yellow"
    whose = {"own": "only its own jobs", "trusted": "only trusted machines' jobs"}.get(
        str(peer.get("runs"))
    )
    if peer.get("sandbox") is False:
        return f"no sandbox: runs {whose or 'all jobs'}", "yellow"
    if whose:
        return f"runs {whose}", "dim"
    return ("", "") if _cores(peer)[1] else ("runs no tasks", "dim")


def _cores(peer: Mapping[str, Any]) -> tuple[int, int]:
    """Return the numbers of busy cores and of all cores that a machine offers.

    A machine that rests offers none. While it lets its tasks finish, their cores count as offered.
    """
    slots = peer.get("slots") or {}
    busy = int(slots.get("busy") or 0)
    return busy, int(slots.get("total") or busy)


def _cores_of(peer: Mapping[str, Any]) -> str:
    busy, total = _cores(peer)
    return f"{busy}/{total}" if total else ""


def short_names(names: Sequence[str]) -> list[str]:
    """Return the host names without their domains. If two different names would become equal,
    return all names unchanged.
    """
    cut = [name.partition(".")[0] or name for name in names]
    return cut if len(set(cut)) == len(set(names)) else list(names)
