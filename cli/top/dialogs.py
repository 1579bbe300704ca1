"""The windows that `grid top` opens above a screen: the help, and the question before a command."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from textual.app import ComposeResult
from textual.binding import Binding
from textual.screen import ModalScreen
from textual.widgets import Static

from cli.display.jobs import job_label, owner_of, state_word
from cli.display.text import Lines, listed, short, table
from cli.top.job_rows import labels
from cli.top.widgets import Footer, Pane, as_text
from grid.ipc.answers.jobs import JobRow
from grid.ipc.phrases import plural

JOBS_NAMED_MAX: Final = 12
"""The number of jobs that a question lists, which leaves it room on 24 lines."""
LABEL_CHARS_MAX: Final = 40
TABLE_CHARS_MAX: Final = 72
"""The width of a question's text, as `top.tcss` sets it."""
KEYS: Final = {
    "up down j k": "Move. Page Up, Page Down, Home and End go further.",
    "tab": "Go to the next part of the screen, such as the machines.",
    "enter": "Open a job, a machine or a task. Esc goes back.",
    "s S": "Sort by the next column, or reverse the order.",
    "/": "Filter by a name, argument, state, owner or machine.",
    "space": "Mark or unmark a job.",
    "a": "Mark all jobs that match the filter, or unmark them.",
    "esc": "Clear the filter, and then the marks.",
    "c r": "Cancel or retry the marked jobs, or else the current one.",
    "p": "Pause or resume this machine.",
    "q": "Quit. The jobs keep running.",
}
TERMS: Final = {
    "…": "Stands for arguments that a sweep's jobs share, or that don't fit.",
    "time": "A job's running time, since it first left the queue.",
    "cores gpus": "The resources that a job holds. Its memory is what it declared.",
    "grid owner": "The processor load from the grid, and from other programs.",
    "stuck": "The job can't continue until somebody acts.",
    "away": "The machine is suspended, switched off or cut off.",
}


class Help(ModalScreen[None]):
    """Lists the keys, and explains the words in the tables."""

    AUTO_FOCUS = "Pane"
    BINDINGS = [
        Binding("escape", "dismiss", "back", key_display="esc"),
        Binding("question_mark,q,enter", "dismiss"),
    ]

    def compose(self) -> ComposeResult:
        yield Pane(id="help")
        yield Footer()

    def on_mount(self) -> None:
        lines: Lines = []
        for section in KEYS, TERMS:
            lines += [[(f"{term:<13}", "bold"), (text, "")] for term, text in section.items()]
            lines.append([])
        self.query_one(Pane).show(lines)


class Confirmation(ModalScreen[bool]):
    """Asks whether to run a command on some jobs. Only the key y answers yes."""

    BINDINGS = [
        ("y", "dismiss(True)", "yes"),
        ("n", "dismiss(False)", "no"),
        Binding("escape,q,enter", "dismiss(False)"),
    ]

    def __init__(self, verb: str, jobs: Sequence[JobRow], skipped: int) -> None:
        """`skipped` is the number of further marked jobs, to which the command doesn't apply."""
        super().__init__()
        subject = plural(len(jobs), "job")
        if len(jobs) == 1:
            subject = f"{job_label(jobs[0])} ({short(jobs[0].id)})"
        self._lines: Lines = [[(f"{verb.capitalize()} {subject}?", "bold"), (" (y/n)", "")]]
        if len(jobs) > 1:
            self._lines += [[], *_job_lines(jobs)]
        if skipped:
            note = f"There is nothing to {verb} in {plural(skipped, 'other marked job')}."
            self._lines += [[], [(note, "")]]

    def compose(self) -> ComposeResult:
        yield Static(as_text(self._lines))
        yield Footer()


def _job_lines(jobs: Sequence[JobRow]) -> Lines:
    named, others = jobs[:JOBS_NAMED_MAX], jobs[JOBS_NAMED_MAX:]
    rows = [
        [label, short(job.id), state_word(job), owner_of(job)]
        for job, label in zip(named, labels(named, LABEL_CHARS_MAX), strict=True)
    ]
    lines = table(["job", "id", "state", "by"], rows, TABLE_CHARS_MAX)
    if others:
        # Other people's jobs must not hide among those that are only counted.
        owners = listed(sorted({owner_of(job) for job in others}))
        lines.append([(f"and {len(others):,} more by {owners}", "")])
    return lines
