"""Defines the columns for tasks and machines in `grid top`, in the words of `grid status`.

A grid may have 10,000 jobs, so cells are made only for the rows on the screen. Sorting and
filtering use the rows' own values.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from functools import partial
from operator import attrgetter
from typing import Any, Final, NamedTuple

from cli.commands.watching.tasks import task_cells, task_summary
from cli.display import offers, overview
from cli.display.jobs import drop_common_arguments, job_label, owner_of, state_word
from cli.display.text import WIDE, Cells, fit, short, without
from cli.records import TaskRun
from cli.top.history import History
from cli.ui.readers import GridView
from grid.ipc.answers.machines import Machine
from grid.ipc.phrases import format_size

COMPARED_MAX: Final = 100
"""The number of queued jobs with which the running ones are compared, to shorten their
arguments.
"""
HISTORY_SHARE: Final = 10
"""The width of a machine's graph is the screen's width divided by this number."""


class Columns(NamedTuple):
    """The way in which a table shows, searches and sorts one kind of row."""

    cells: Callable[[Sequence[Any], int], list[Cells]]
    """Returns the visible rows' cells for a screen of the given width."""
    words: Callable[[Any], str]
    """Returns the text in which the filter searches."""
    sort_keys: dict[str, Callable[[Any], Any]]
    """The columns that can be sorted, by their titles."""
    identity: Callable[[Any], object] = attrgetter("id")


def _task_cells(task: TaskRun, width: int) -> Cells:
    cells = task_cells(task, width)
    cells["call"] = fit(str(cells["call"]), width // 5)
    cells["error"] = task_summary(task.error)
    return without(cells, ["memory"] if width < WIDE else ())


TASKS: Final = Columns(
    lambda tasks, width: [_task_cells(task, width) for task in tasks],
    lambda task: f"{task.state} {task.machine} {task.function}{task.arguments} {task.error}",
    {
        "task": attrgetter("key"),
        "machine": attrgetter("machine"),
        "time": lambda task: -task.seconds,
    },
    attrgetter("key", "peer", "state"),
)


class MachineRows:
    """The machines' cells for one snapshot."""

    def __init__(self, snapshot: GridView, history: History) -> None:
        self._snapshot = snapshot
        self._history = history
        status = snapshot.status
        self._running = [job for job in status.jobs if job.state == "running"]
        queued = [job for job in status.jobs if job.state == "pending"]
        name_counts = Counter(job.name for job in status.jobs)
        self._job_names = {
            job.id: job_label(job) if name_counts[job.name] > 1 else job.name
            for job in drop_common_arguments(self._running + queued[:COMPARED_MAX])
        }
        offered = offers.columns(status.peers, models=False, chars_max=overview.OFFER_CHARS_MAX)
        ids = [peer.id for peer in status.peers]
        self._device_cells = dict(zip(ids, offered.get("gpus", ()), strict=False))
        """The text about each machine's GPUs. It is empty if no machine has any."""

    def columns(self) -> Columns:
        keys = {title: partial(self._largest_first, title) for title in _FIGURES}
        return Columns(
            lambda peers, width: [self.cells(peer, width) for peer in peers],
            self.words,
            {"machine": attrgetter("name"), **keys},
        )

    def words(self, peer: Machine) -> str:
        """Describe a machine in one line, with the whole reason why it is idle or gone."""
        note = overview.full_status(peer, self._running)
        tags = " ".join(peer.tags or ())
        return overview.joined(peer.name, note, self._work(peer), owner_of(peer), tags)

    def _work(self, peer: Machine) -> str:
        if overview.is_away(peer):
            return ""
        load = self._snapshot.loads.get(peer.id)
        runs = [job.id for job in self._running if load and job.id in load.runs]
        led = [job for job in self._running if job.id in peer.leads and job.id not in runs]
        only_leads = [job.id for job in led if state_word(job) == "running"]
        parts = []
        for verb, jobs in ("runs", runs), ("leads", only_leads):
            if names := {self._job_names[job] for job in jobs}:
                parts.append(f"{verb} {', '.join(sorted(names))}")
        # A machine that takes no tasks has a remark of its own, which says why.
        is_available = peer.state == "alive" and peer.slots.total and not peer.idle_because
        return overview.joined(*parts) or ("idle" if is_available and not peer.slots.busy else "")

    def _figures(self, peer: Machine) -> dict[str, float]:
        """Return the figures that a machine has reported, by the titles of their columns.

        "grid" and "owner" are the shares of its processors that the grid and other programs use.
        """
        load = self._snapshot.loads.get(peer.id)
        if load is None or peer.state == "gone" or overview.is_away(peer):
            return {}
        figures = {
            "memory": load.memory_used / (load.memory_total or 1),
            "traffic/s": load.sent_bytes_per_s + load.received_bytes_per_s,
        }
        if load.grid_cpu is not None:
            figures |= {"grid": load.grid_cpu, "owner": max(load.cpu - load.grid_cpu, 0)}
        if load.disk_free is not None:
            figures["free disk"] = load.disk_free
        return figures

    def _largest_first(self, title: str, peer: Machine) -> float:
        return -self._figures(peer).get(title, -1)

    def cells(self, peer: Machine, width: int) -> Cells:
        """Return a machine's cells for a screen of the given width."""
        is_this = peer.id == self._snapshot.status.me
        name = fit(peer.name or short(peer.id), width // 6) + (" (this)" if is_this else "")
        cells: Cells = {"machine": name, "cores": overview.cores_of(peer)}
        figures = self._figures(peer)
        for title, show in _FIGURES.items():
            cells[title] = show(figures[title]) if title in figures else ""
        if self._device_cells:
            cells["gpus"] = self._device_cells[peer.id].replace(offers.UNKNOWN, "")
        (graph,) = self._history.graph(peer.id, width // HISTORY_SHARE)
        cells["load"] = "".join(text for text, _ in graph), "cyan"
        note, style = overview.short_status(peer, self._running)
        cells["doing"] = overview.joined(note, self._work(peer)), style
        return without(cells, ("free disk", "traffic/s") if width < WIDE else ())


_PERCENT: Final = "{:4.0%}".format
_FIGURES: Final[dict[str, Callable[[float], str]]] = {
    "grid": _PERCENT,
    "owner": _PERCENT,
    "memory": _PERCENT,
    "free disk": format_size,
    "traffic/s": format_size,
}
