"""Builds the overview of jobs, machines and recent events for `grid status` and `grid join`.

The input is the peer's reply to a `status` request. The functions return styled lines and print
nothing.

The overview adapts to the terminal's size. If there are too many machines for one line each, they
are arranged in columns. If some jobs or machines still don't fit, a last line counts them. That
line also gives the command that lists them all.
"""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Sequence

import grid
from cli.display import links, offers
from cli.display.jobs import (
    LIVE_STATES,
    by_urgency,
    is_quarantined,
    job_lines,
    owner_of,
    state_counts,
)
from cli.display.text import (
    BAR_CHARS,
    CELL_CHARS_MAX,
    WIDE,
    Cell,
    Line,
    Lines,
    Row,
    cell_len,
    clean,
    fit,
    fit_line,
    format_age,
    listed,
    one_line,
    set_cell_size,
    short,
    table,
    wrap_line,
)
from grid.ipc import release
from grid.ipc.answers.jobs import JobRow
from grid.ipc.answers.machines import Machine, Update
from grid.ipc.answers.status import News, Status
from grid.ipc.phrases import bar, format_duration, format_rate, plural
from grid.peer.rest.times import in_words

NARROW = 70
"""On a terminal with fewer columns than this, a machine's link is part of its remark."""
SMALL = 15
"""On a terminal with fewer lines than this, only jobs and machines are shown."""
JOBS_LEAST = 4
"""The number of jobs for which room is reserved, however many machines there are."""
FAILED_FIRST_MOST = 2
"""The overview can't scroll, so only this many failed jobs come before the running ones."""
NEWS_MOST = 4
UPDATES_MOST = 3
"""The overview explains why a machine needs an update, but for at most this many machines."""
OWNER_CHARS_MAX = 24
OFFER_CHARS_MAX = 14
"""The width of a machine's tags or GPUs. It is doubled on a wide terminal."""


def overview(
    status: Status,
    width: int,
    height: int,
    *,
    rate: float | None = None,
    news: bool = True,
    footer: str = "",
) -> Lines:
    """Return the whole overview in at most `height` lines.

    `rate` is the number of tasks per second, if the caller has measured it. `news` selects whether
    recent events are shown.

    From the top, the screen has the summary line, the jobs, the machines, and a tail of warnings,
    events and the footer. Room is handed out from the bottom: first to the tail, then to the
    machines, which must leave enough for `JOBS_LEAST` jobs, and the rest to the jobs.
    """
    peers = status.peers
    jobs = by_urgency(status.jobs, FAILED_FIRST_MOST)
    tail = []
    # `alone` says why this machine reaches no other member. Even a small terminal shows that.
    if height >= SMALL or status.alone:
        tail += links.warning_lines(status, width, height // 4)
    if height >= SMALL:
        tail += _updates(status.updates, width, height // 4)
        if news and (latest := status.news[-NEWS_MOST:]):
            tail.append([])
            tail += map(news_line, latest[-max(height // 10, 1) :])
        if footer:
            tail += [[], [(footer, "dim")]]
    # The summary line and the blank line after it take two lines.
    room = height - 2 - len(tail)
    # The table of jobs needs two more lines, for its titles and a blank line.
    jobs_room = min(len(jobs), JOBS_LEAST) + 2 if jobs else 0
    machines = _machines(peers, jobs, status.me, width, max(room - jobs_room, 2))
    lines = [headline(peers, jobs, rate), []]
    if jobs:
        jobs_height = max(room - len(machines) - 1, 2)
        lines += [*job_lines(jobs, width, jobs_height, known=status.jobs_known), []]
    return [fit_line(line, width) for line in [*lines, *machines, *tail][:height]]


def headline(peers: Sequence[Machine], jobs: Sequence[JobRow], rate: float | None = None) -> Line:
    """Return the summary line, such as "3 machines   8 of 24 cores busy   1 job running"."""
    away = sum(map(is_away, peers))
    alive = [peer for peer in peers if peer.state != "gone" and not is_away(peer)]
    unreachable = sum(peer.link == "unreachable" for peer in alive)
    alive = [peer for peer in alive if peer.link != "unreachable"]
    busy, total = (sum(_cores(peer)[index] for peer in alive) for index in (0, 1))
    counts = state_counts(jobs)
    words = [f"{busy} of {plural(total, 'core')} busy"]
    if running := counts.pop("running"):
        words.append(f"{plural(running, 'job')} running")
    words += [f"{count:,} {word}" for word, count in counts.items() if count]
    if rate:
        words.append(f"{format_rate(rate)} tasks/s")
    line: Line = [(plural(len(alive), "machine"), "bold")]
    if unreachable:
        line.append((f"   {unreachable} unreachable", "red"))
    if away:
        line.append((f"   {away} away", "red"))
    line.append((f"   {'   '.join(words)}", ""))
    return line


def is_away(peer: Machine) -> bool:
    """Return True if a machine has stopped answering without notice, as a suspended one does."""
    if peer.state == "gone":
        return not peer.left
    return peer.state == "silent" and peer.link != "unreachable"


def _updates(updates: Sequence[Update], width: int, room: int) -> Lines:
    """Return a blank line, followed by up to `room` lines that say why machines need an update."""
    if not updates:
        return []
    lines = [
        line
        for each in updates[:UPDATES_MOST]
        for line in wrap_line([(one_line(each.text), "yellow")], width)
    ]
    general_advice = f"To update {plural(len(updates), 'machine')}, see: grid doctor"
    advice_lines = wrap_line([(upgrade_line(updates) or general_advice, "dim")], width)
    return [[], *lines[: max(0, room - len(advice_lines))], *advice_lines]


def upgrade_line(updates: Sequence[Update]) -> str:
    """Return the advice on upgrading the incompatible machines, or "" if there are none."""
    incompatible = [each for each in updates if not each.can_talk]
    if not incompatible:
        return ""
    # `grid add` installs this machine's release, so it is of no use if that is outdated too.
    if any(each.version == grid.__version__ for each in updates):
        return f"some machines have incompatible releases. First {release.UPGRADE_HINT}"
    command = release.upgrade_command([each.name for each in incompatible])
    return one_line(f"some machines have an incompatible release. To upgrade them, type: {command}")


def news_line(news: News) -> Line:
    """Return the line for an event and its time. The first clause of a loss is highlighted."""
    when = time.strftime("%H:%M:%S", time.localtime(news.at_s))
    first_clause, semicolon, other_clauses = one_line(news.text).partition(";")
    return [
        (f"{when} ", "dim"),
        (first_clause, "yellow" if news.is_loss else ""),
        (semicolon + other_clauses, ""),
    ]


def plain_machines(status: Status) -> Lines:
    """Return a table with one untruncated line per machine, suitable for `grep` and `awk`."""
    jobs = status.jobs
    peers = status.peers
    offered = offers.columns(peers, models=True, chars_max=CELL_CHARS_MAX)
    titles = ["machine", "id", "state", "cores", "address", "owner", "role", "version", "link"]
    rows = [
        [
            f"{peer.name} (this)" if peer.id == status.me else peer.name,
            short(peer.id),
            peer.state,
            "{}/{}".format(*_cores(peer)),
            peer.address,
            owner,
            peer.role,
            peer.version,
            peer.link or "",
            *cells,
            full_status(peer, jobs),
        ]
        for peer, owner, *cells in zip(peers, owner_names(peers), *offered.values(), strict=True)
    ]
    return table([*titles, *offered, "note"], rows)


def owner_names(peers: Sequence[Machine]) -> list[str]:
    """Return each machine's owner. Without labels, an id is added if two have the same name."""
    owners = [(owner_of(peer), peer.owner) for peer in peers]
    counts = Counter(name for name, _ in set(owners))
    return [f"{name}/{short(id_)}" if counts[name] > 1 else name for name, id_ in owners]


def _machines(
    peers: Sequence[Machine],
    jobs: Sequence[JobRow],
    own_id: str,
    width: int,
    height: int,
) -> Lines:
    """Return one line per machine if they fit into `height` lines.

    Otherwise this machine (`own_id`) and the machines that have a remark come first, and
    the rest are arranged in columns. Those read downwards, as with `ls`:

        ws1 BAR 2/4   ws3 BAR 0/8   ws5 BAR 4/4
        ws2 BAR 4/4   ws4 BAR 1/8
    """
    # A row is (name, machine, remark). The remark is a `Cell`, which is a pair of text and style.
    names = short_names([peer.name or short(peer.id) for peer in peers])
    rows = [
        (f"{name} (this)" if peer.id == own_id else name, peer, short_status(peer, jobs))
        for name, peer in zip(names, peers, strict=True)
    ]
    # The table needs one more line for its titles.
    if len(rows) < height:
        return _machine_table(rows, width, height)
    notable = [
        (name, peer, (remark, style))
        for name, peer, (remark, style) in rows
        if remark or peer.id == own_id
    ][: max(height // 3, 1)]
    lines = _machine_table(notable, width, height // 2)
    others = [row for row in rows if row not in notable]
    names_width = max(cell_len(name) for name, _, _ in others)
    cores_width = max(len(cores_of(peer)) for _, peer, _ in others)
    # If the machines don't fit with bars, try again without them.
    for bar_width in (4, 0):
        bar_and_space = bar_width + 1 if bar_width else 0
        # A cell has the name, a space, the bar, the cores and a gap of 3. The last column needs no
        # gap, hence `width + 3`. The number of lines is rounded up.
        cell_width = names_width + 1 + bar_and_space + cores_width + 3
        column_count = max((width + 3) // cell_width, 1)
        line_count = -(-len(others) // column_count)
        if line_count <= height - len(lines):
            break
    else:
        # Even that is too long, so one line is kept for counting the omitted machines.
        line_count = max(height - len(lines) - 1, 1)
    for index in range(line_count):
        line: Line = []
        for name, peer, _ in others[: line_count * column_count][index::line_count]:
            busy, total = _cores(peer)
            # Without a bar, the colours alone show whether a machine is busy.
            line.append((set_cell_size(name, names_width + 1), "" if busy or bar_width else "dim"))
            if bar_width:
                line.append((f"{bar(busy, total, bar_width)} ", "green"))
                style = ""
            else:
                style = "green" if busy else "dim"
            line.append((f"{cores_of(peer):<{cores_width}}   ", style))
        lines.append(fit_line(line, width))
    if (omitted_count := len(others) - line_count * column_count) > 0:
        lines.append([(f"and {plural(omitted_count, 'more machine')}: grid status | less", "dim")])
    return lines


def _machine_table(rows: Sequence[tuple[str, Machine, Cell]], width: int, height: int) -> Lines:
    """Return a table of machines. If it has no room for the reasons why machines are idle, these
    follow it, as far as they fit into `height` lines.
    """
    wide = width >= WIDE
    peers = [peer for _, peer, _ in rows]
    chars_max = 2 * OFFER_CHARS_MAX if wide else OFFER_CHARS_MAX
    offer_columns = offers.columns(peers, models=wide, chars_max=chars_max)
    if width < NARROW:
        offer_columns.pop("memory", None)
    # A link is nearly always direct, so its column is the first to give way to GPUs and tags.
    has_room = width >= NARROW and not {"gpus", "tags"}.intersection(offer_columns)
    has_link_column = has_room and any(peer.link for peer in peers)
    # "cores" stands above the bar. The counts beside it, and the remark at the end, have no title.
    titles = ["machine", "cores", "", *offer_columns]
    if wide:
        titles += ["address", "owner", "role"]
    if has_link_column:
        titles.append("link")
    body = []
    for (name, peer, remark), owner, *cells in zip(
        rows, owner_names(peers), *offer_columns.values(), strict=True
    ):
        busy, total = _cores(peer)
        load: str | Cell = (bar(busy, total, BAR_CHARS), "green") if total else ""
        row: Row = [name, load, cores_of(peer), *cells]
        if wide:
            row += [peer.address, fit(owner, OWNER_CHARS_MAX), peer.role]
        row += _link_and_note(peer, remark, has_link_column)
        body.append(row)
    lines = table([*titles, ""], body, width)
    # `table` cuts the remarks to fit the width. Find the reasons that didn't survive whole, and
    # repeat each once below the table, with the names of its machines.
    names_by_cut_reason: dict[str, list[str]] = {}
    for (name, peer, _), line in zip(rows, lines[1:], strict=True):
        reason = one_line(peer.idle_because)
        if reason not in "".join(text for text, _ in line):
            names_by_cut_reason.setdefault(reason, []).append(name)
    reason_lines = [
        line
        for reason, names in names_by_cut_reason.items()
        for line in wrap_line([(clean(f"{listed(names)}: {reason}"), "yellow")], width)
    ]
    return lines + reason_lines[: max(height - len(lines), 0)]


def _link_and_note(peer: Machine, remark: Cell, has_link_column: bool) -> list[Cell]:
    """Return the last cells of a machine's row. Without a column for the link, a relay is named in
    the remark, unless the machine has another remark.
    """
    link = links.link_cell(peer)
    if has_link_column:
        # An unreachable machine's remark may only repeat its link, and is then left out.
        return [link, ("", "") if remark == link else remark]
    return [link if peer.link == "relayed" and not remark[0] else remark]


def short_status(peer: Machine, jobs: Sequence[JobRow]) -> Cell:
    """Return the remark that a terminal shows beside a machine.

    The remark doesn't say why a machine needs an update. `_updates` shows that below the table.
    """
    text, style = _condition(peer, jobs)
    text = joined(text, _departure(peer))
    # `peer.update` says why the machine should be updated, and is "" if it need not be.
    if not peer.update:
        return text, style
    return joined("update it", text), "red" if style == "red" else "yellow"


def full_status(peer: Machine, jobs: Sequence[JobRow]) -> str:
    """Return the long form of `short_status`, with the relay and the reasons for any problem."""
    update = f"update it: {peer.update}" if peer.update else ""
    relayed = links.relayed(peer, CELL_CHARS_MAX) if peer.link == "relayed" else ""
    condition = peer.unreachable_because or _condition(peer, jobs)[0]
    return joined(relayed, condition, _departure(peer), update)


def joined(*remarks: str) -> str:
    return "; ".join(filter(None, remarks))


def _departure(peer: Machine) -> str:
    """Say when a machine with `--until` leaves, unless its reason for being idle says so."""
    # `is_draining` means that the machine is idle because it leaves soon.
    if not peer.until_s or peer.is_draining:
        return ""
    return f"leaves by {in_words(peer.until_s, time.time())}"


def _condition(peer: Machine, jobs: Sequence[JobRow]) -> Cell:
    """Return a remark on a machine's state, such as "is leaving". It may be empty."""
    if peer.state == "gone":
        # `job.peers` counts the finished tasks by machine.
        done = sum(job.peers.get(peer.id, 0) for job in jobs if job.state in LIVE_STATES)
        kept_note = f"; the grid keeps its {plural(done, 'finished task')}" if done else ""
        if peer.left:
            return f"left {format_age(time.time() - (peer.gone_s or 0))}{kept_note}", "dim"
        return f"away for {format_duration(int(peer.gone_s or 0))}{kept_note}", "red"
    if peer.link == "unreachable":
        return links.link_cell(peer)
    if peer.state == "silent":
        return "away: does not answer", "red"
    if peer.state == "incompatible":
        why = "" if peer.update else ", because this machine is too old"
        return f"incompatible{why}", "red"
    if peer.state == "leaving":
        return "is leaving", "yellow"
    if findings := peer.quarantined:
        job_id = short(findings[0].job)
        return f"quarantined by the owner of job {job_id} for a wrong result", "red"
    if is_quarantined(peer, jobs):
        return "quarantined from a running job for a wrong result", "red"
    # `copy` is the address of a second machine with the same identity.
    if copy := peer.copy:
        return f"a duplicate of this peer at {copy} was refused", "yellow"
    if reason := peer.idle_because:
        return one_line(reason), "yellow"
    accepted_jobs = {"own": "only its own jobs", "trusted": "only trusted machines' jobs"}.get(
        peer.runs or ""
    )
    if peer.sandbox is False:
        return f"no sandbox: runs {accepted_jobs or 'all jobs'}", "yellow"
    if accepted_jobs:
        return f"runs {accepted_jobs}", "dim"
    return ("", "") if _cores(peer)[1] else ("runs no tasks", "dim")


def _cores(peer: Machine) -> tuple[int, int]:
    """Return the numbers of busy cores and of all cores that a machine offers.

    A machine that takes no tasks reports a total of 0. While its last tasks still run, their cores
    count as the total, so that it shows "2/2" instead of "2/0".
    """
    return peer.slots.busy, peer.slots.total or peer.slots.busy


def cores_of(peer: Machine) -> str:
    busy, total = _cores(peer)
    return f"{busy}/{total}" if total else ""


def short_names(names: Sequence[str]) -> list[str]:
    """Return the host names without their domains. If two different names would become equal,
    return all names unchanged.
    """
    cut = [name.partition(".")[0] or name for name in names]
    return cut if len(set(cut)) == len(set(names)) else list(names)
