"""The screens of `grid top` for one machine, one job and one task.

Each is a `Page`, which polls the peer. `parts` yields the screen's Textual widgets. `read` asks the
peer in a background thread. `show` puts the answer into the widgets, and returns the title line.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from textual.app import ComposeResult
from textual.binding import Binding

from cli.commands.watching.job_status import state_lines
from cli.commands.watching.tasks import read_notable, task_name
from cli.display.jobs import LIVE_STATES, job_label, owner_of, state_and_place
from cli.display.machine import machine_lines
from cli.display.text import Line, Lines, short
from cli.records import NotableTasks, TaskRun
from cli.top.history import History
from cli.top.job_rows import holds
from cli.top.page import HELP_KEY, JOB_KEYS, Page
from cli.top.rows import TASKS
from cli.top.widgets import Graph, Pane, Table
from cli.ui.readers import GridView, JobReader, task_output
from grid.ipc.answers.jobs import Description, Explanation, JobRow
from grid.ipc.answers.machines import Machine
from grid.ipc.control_client import Client

OUTPUT_LINES_MAX: Final = 300
"""The number of lines that are shown of the end of a stream. `grid logs` has all."""
NO_OUTPUT: Final = "This task has no output here. A batch job's output is on the job's screen."
STREAMS: Final = "stdout", "stderr"


def _output_lines(text: str) -> Lines:
    """Return the last lines of a stream, with only the latest state of each progress bar."""
    lines = text.rstrip().split("\n")[-OUTPUT_LINES_MAX:]
    return [[(line.rstrip("\r").rpartition("\r")[2].expandtabs(), "")] for line in lines]


class _Detail(Page):
    BINDINGS = [
        Binding("escape", "dismiss", "back", key_display="esc"),
        Binding("left", "dismiss", priority=True),
        HELP_KEY,
    ]


class MachinePage(_Detail):
    """The lines of `grid status MACHINE` and a graph, from the snapshots of the first screen."""

    def __init__(
        self,
        machine: Machine,
        latest: Callable[[], GridView],
        history: History,
        warning: Callable[[], str],
    ) -> None:
        super().__init__()
        self._warning = warning
        self._machine = machine
        self._latest = latest
        self._history = history

    def parts(self) -> ComposeResult:
        yield Pane(id="machine")
        yield Graph(self._history, self._machine.id)

    def on_mount(self) -> None:
        self.show(None)

    def warning(self) -> str:
        """Return the warning of the first screen, whose data this one shows."""
        return self._warning()

    def show(self, result: None) -> Line:
        status, loads, _ = self._latest()
        running = [job for job in status.jobs if job.state in LIVE_STATES]
        for machine in status.peers:
            if machine.id == self._machine.id:
                lines = machine_lines(machine, running, loads.get(machine.id))
                self.query_one(Pane).show(lines)
        self.query_one(Graph).refresh()
        return [(self._machine.name, "bold")]


class JobPage(_Detail):
    """A job's state, its failed and running tasks, and the end of its output."""

    AUTO_FOCUS = "Table"
    BINDINGS = [("tab", "app.focus_next", "next"), *JOB_KEYS]

    def __init__(self, job: JobRow, latest: Callable[[], GridView]) -> None:
        super().__init__()
        self._latest = latest
        self._job = job
        self._reader = JobReader(job.id)
        self._tasks = Table("tasks")

    def parts(self) -> ComposeResult:
        yield Pane(id="state")
        yield self._tasks
        for stream in STREAMS:
            yield Pane(id=stream)

    def read(self, client: Client) -> tuple[Lines, list[TaskRun], dict[str, object]]:
        """Return the lines about the job's state, its tasks, and its output by stream."""
        job = self._job.id
        tasks = NotableTasks([], [], [])
        output = {}
        description = client.ask(Description, "show", job=job)
        if description.state != "pending":
            tasks = read_notable(client, self._reader)
            output = self._reader.output(client)
        explanation = client.ask(Explanation, "explain", job=job)
        row = next((row for row in self._latest().status.jobs if row.id == job), self._job)
        state = state_lines(client, description, explanation, tasks, state_and_place(row))
        if resources := holds(row):
            state.insert(1, [(f"it {resources}", "")])
        return state, sorted(tasks.tasks, key=lambda task: (task.state, task.key)), output

    def show(self, result: tuple[Lines, list[TaskRun], dict[str, object]]) -> Line:
        state, tasks, output = result
        pane = self.query_one("#state", Pane)
        pane.show(state)
        pane.set_class(not output, "alone")
        self._tasks.show(tasks, TASKS)
        self._tasks.styles.height = len(tasks) + 2
        for stream in STREAMS:
            pane, text = self.query_one(f"#{stream}", Pane), str(output.get(stream, ""))
            pane.display = bool(text)
            pane.show(_output_lines(text), follow=True)
        job = self._job
        return [(job_label(job), "bold"), (f"   {short(job.id)}   by {owner_of(job)}", "")]

    def chosen_jobs(self) -> list[JobRow]:
        return [self._job]

    def action_open(self) -> None:
        if task := self._tasks.current:
            self.app.push_screen(TaskPage(self._job, task))


class TaskPage(_Detail):
    """A task's output and traceback, as `grid logs --task` prints them."""

    def __init__(self, job: JobRow, task: TaskRun) -> None:
        super().__init__()
        self._job = job
        self._run = task

    def parts(self) -> ComposeResult:
        yield Pane(id="output")

    def read(self, client: Client) -> str:
        return task_output(client, self._job.id, self._run) or f"{self._run.error}\n\n{NO_OUTPUT}"

    def show(self, result: str) -> Line:
        task = self._run
        call = [(task.function + task.arguments, "bold")]
        self.query_one(Pane).show([call, *_output_lines(result)], follow=True)
        return [
            (f"task {task_name(task)} on {task.machine}", "bold"),
            (f"   {job_label(self._job)}", ""),
        ]
