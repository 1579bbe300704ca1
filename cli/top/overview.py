"""The first screen of `grid top`, with the grid's machines and jobs."""

from __future__ import annotations

import time
from collections.abc import Sequence
from typing import Final

from textual.app import ComposeResult
from textual.binding import Binding
from textual.containers import Horizontal
from textual.widgets import Static

from cli.commands.status import Rate
from cli.display import links, overview
from cli.display.jobs import LIVE_STATES, by_urgency, job_label, recent_failures, retries_by_job
from cli.display.offers import device_cells
from cli.display.text import Line, Lines, short, table_of, wrap_line
from cli.selection import UNSUCCESSFUL
from cli.top.details import JobPage, MachinePage
from cli.top.history import ALL, History
from cli.top.job_rows import job_columns, summary
from cli.top.page import HELP_KEY, JOB_KEYS, Page
from cli.top.rows import MachineRows
from cli.top.widgets import Graph, Pane, Table, as_text
from cli.ui.readers import GridReader, GridView
from grid.ipc.answers.jobs import JobRow
from grid.ipc.answers.status import Status
from grid.ipc.control_client import Client

FRAME_LINES: Final = 4
"""The headline, the two lines about the row under the cursor, and the footer."""
TITLE_LINES: Final = 2
GRAPH_LINES_LEAST: Final = 6
GRAPH_SHARE: Final = 5
"""The graph and the events take at most the screen's height divided by this."""
DEVICES_SHARE: Final = 4
"""The GPUs take at most the screen's height divided by this. A machine's own page has all."""


class Overview(Page):
    """The tables of machines and jobs, and below them the load and the events if there is room."""

    AUTO_FOCUS = "#jobs"
    BINDINGS = [
        # The footer has no room for this key in 80 columns. The help names it.
        Binding("tab", "app.focus_next"),
        ("space", "mark", "mark"),
        ("a", "mark_all", "all"),
        *JOB_KEYS,
        ("p", "pause", "pause"),
        ("p", "resume", "resume"),
        Binding("escape", "clear"),
        HELP_KEY,
    ]

    def __init__(self) -> None:
        super().__init__()
        self._reader = GridReader(older=True)
        self._snapshot = GridView(Status("", ""), {}, paused=False)
        self._history = History()
        self._rate = Rate()
        self._jobs = Table("jobs")
        self._machines = Table("machines")
        self._devices = Static(id="devices")
        self._current = Static(id="current")

    def parts(self) -> ComposeResult:
        yield self._machines
        yield self._devices
        yield self._jobs
        yield Horizontal(Graph(self._history, ALL), Pane(id="events", can_focus=False))
        yield self._current

    def expire(self) -> None:
        self._reader.expire()

    def read(self, client: Client) -> tuple[GridView, list[JobRow], Line]:
        """Return the grid's state, its jobs in the order of the table, and the headline."""
        snapshot = self._reader.snapshot(client)
        status = snapshot.status
        rate = self._rate.update(status, time.monotonic())
        headline = overview.headline(status.peers, status.jobs, rate)
        if failures := recent_failures(status.jobs):
            # Only the newest failures are listed before the queue, so the others are counted here.
            headline.append((f"   {len(failures):,} failed", "red"))
        if status.alone:
            headline = [(links.alone_warning(status.alone), "red")]
        return snapshot, by_urgency(status.jobs, overview.FAILED_FIRST_MOST), headline

    def show(self, result: tuple[GridView, list[JobRow], Line]) -> Line:
        was_paused = self._snapshot.paused
        self._snapshot, jobs, headline = result
        status = self._snapshot.status
        self._history.add(self._snapshot.loads)
        self._jobs.show(jobs, job_columns(jobs))
        # Machines that are not alive come first, unless they have left on purpose.
        machines = sorted(status.peers, key=lambda peer: peer.state == "alive" or bool(peer.left))
        self._machines.show(machines, MachineRows(self._snapshot, self._history).columns())
        news = [overview.news_line(item) for item in reversed(status.news)]
        self.query_one(Pane).show(news)
        self.query_one(Graph).refresh()
        self.on_resize()
        if was_paused != self._snapshot.paused:
            self.refresh_bindings()
        if sum(len(text) for text, _ in headline) > self.size.width:
            # Narrower gaps leave room for the last counts.
            return [(text.replace("   ", "  "), style) for text, style in headline]
        return headline

    def on_resize(self) -> None:
        """Hand out the lines: first to machines and unfinished jobs, and then to the graph.

        If both tables are too long, each gets half. Ended jobs fill whatever is left.
        """
        status = self._snapshot.status
        room = self.size.height - FRAME_LINES
        devices = device_cells(status.peers)
        shown_devices = devices[: max(0, room // DEVICES_SHARE)]
        device_lines = [[], *table_of(shown_devices)] if shown_devices else []
        if shown_devices and (omitted := len(devices) - len(shown_devices)):
            device_lines.append([(f"and {omitted:,} more: open a machine to see its GPUs", "dim")])
        self._devices.display = bool(device_lines)
        self._devices.update(as_text(device_lines))
        room -= len(device_lines)
        # The newest failures are listed above the unfinished jobs, and need their lines too.
        unfinished = sum(job.state in LIVE_STATES for job in status.jobs)
        job_lines = unfinished + overview.FAILED_FIRST_MOST + TITLE_LINES
        machine_lines = len(status.peers) + TITLE_LINES
        self._machines.styles.height = max(min(machine_lines, max(room // 2, room - job_lines)), 0)
        graph_lines = min(room - job_lines - machine_lines, self.size.height // GRAPH_SHARE)
        bottom_panel = self.query_one(Horizontal)
        bottom_panel.display = graph_lines >= GRAPH_LINES_LEAST
        bottom_panel.styles.height = max(graph_lines, 0)

    def on_table_moved(self) -> None:
        """Describe the row under the cursor in two lines, since its cells may be cut."""
        lines: Lines = []
        if self._machines.has_focus and (machine := self._machines.current):
            lines = wrap_line([(self._machines.columns.words(machine), "")], self.size.width)
        elif job := self._jobs.current:
            lines = [[(f"{job_label(job)} ({short(job.id)})", "")], [(summary(job), "")]]
        self._current.update(as_text(lines), layout=False)

    def action_open(self) -> None:
        if self.focused is self._jobs and self._jobs.rows:
            self.app.push_screen(JobPage(self._jobs.current, lambda: self._snapshot))
        elif self.focused is self._machines and (machine := self._machines.current):
            self.app.push_screen(
                MachinePage(machine, lambda: self._snapshot, self._history, self.warning)
            )

    def chosen_jobs(self) -> list[JobRow]:
        return self._jobs.marked_rows or [*filter(None, [self._jobs.current])]

    def applicable(self, verb: str, jobs: Sequence[JobRow]) -> Sequence[JobRow]:
        """Narrow several marked jobs down, so that marking a whole sweep repeats no work."""
        if len(jobs) == 1:
            return jobs
        if verb == "cancel":
            return [job for job in jobs if job.state in LIVE_STATES]
        retried_ids = retries_by_job(self._snapshot.status.jobs)
        return [job for job in jobs if job.state in UNSUCCESSFUL and job.id not in retried_ids]

    def check_action(self, action: str, parameters: tuple[object, ...]) -> bool:
        """Tell Textual which keys apply now. The footer shows only those."""
        if action in ("pause", "resume"):
            return self._snapshot.paused == (action == "resume")
        return self.focused is self._jobs or action not in ("confirm", "mark", "mark_all")

    def action_mark(self) -> None:
        if job := self._jobs.current:
            self._jobs.marked ^= {job.id}
            self._jobs.action_move(1)

    def action_mark_all(self) -> None:
        """Mark all jobs that match the filter, or unmark them if they are all marked."""
        listed: set[object] = {job.id for job in self._jobs.rows}
        marked = self._jobs.marked
        self._jobs.mark(marked - listed if listed <= marked else marked | listed)

    def action_clear(self) -> None:
        self._jobs.mark(set())

    def action_pause(self) -> None:
        self.run_command("pause")

    def action_resume(self) -> None:
        self.run_command("resume")
