"""The base of the screens of `grid top`, which polls the peer and runs commands.

No key waits for the peer. Each screen asks in a thread of its own, with a new connection each time,
so a restart of the peer needs no handling. An action runs the command that the user could have
typed, and therefore has that command's rights, checks and messages.

The screens use Textual. A key's binding names an action, such as "confirm('cancel')", and Textual
calls the method `action_confirm` for it. A subclass of `Page` supplies `parts`, `read` and `show`.
"""

from __future__ import annotations

import subprocess
import threading
import time
from collections.abc import Sequence
from functools import partial
from typing import Any, Final

from textual import work
from textual.app import ComposeResult
from textual.binding import Binding
from textual.screen import Screen
from textual.widgets import Static

from cli.display.text import Line, clean
from cli.options import connect
from cli.peer_process.spawn import GRID_PROGRAM
from cli.top.dialogs import Confirmation, Help
from cli.top.widgets import Footer, Table, as_text
from grid.ipc.answers.jobs import JobRow
from grid.ipc.control_client import Client, ControlError
from grid.ipc.phrases import format_duration

INTERVAL_S: Final = 2.0
STALE_S: Final = 8.0
"""The age at which a screen's data is called old. A healthy peer may take several seconds, while it
waits for a machine that has just gone away.
"""
ERROR_SHOWN_S: Final = 20.0
MESSAGE_LINES_MAX: Final = 8
JOB_KEYS: Final = [("c", "confirm('cancel')", "cancel"), ("r", "confirm('retry', '-d')", "retry")]
HELP_KEY: Final = Binding("question_mark", "help", "help", key_display="?")


class Page(Screen[None]):
    """A screen with a headline, which shows the result of `read` at intervals."""

    AUTO_FOCUS = "Table, Pane"

    def __init__(self) -> None:
        super().__init__()
        self._headline = Static(id="headline")
        self._due = threading.Event()
        """Set this to wake the polling thread before its interval is over."""
        self._is_open = True
        self._title: Line = [("asking this machine's peer", "")]
        self._shown_line: Line = []
        self._problem = ""
        """The reason why the latest `read` failed, or "" if it succeeded."""
        self._read_s = time.time()
        """The time of the data. The monotonic clock would miss a suspension of this machine."""

    def parts(self) -> ComposeResult:
        """Yield the widgets between the headline and the footer."""
        raise NotImplementedError

    def read(self, client: Client) -> Any:
        """Ask the peer. This method runs in a thread, and must not touch the widgets."""

    def show(self, result: Any) -> Line:
        """Display a result of `read`, and return the headline."""
        raise NotImplementedError

    def expire(self) -> None:
        """Forget any cached answers, because they are known to be out of date."""

    def chosen_jobs(self) -> Sequence[JobRow]:
        """Return the jobs to which `JOB_KEYS` apply."""
        return ()

    def applicable(self, verb: str, jobs: Sequence[JobRow]) -> Sequence[JobRow]:
        """Return those of the chosen jobs for which the command `verb` has something to do."""
        return jobs

    def compose(self) -> ComposeResult:
        yield self._headline
        yield from self.parts()
        yield Footer()

    # ---- polling ----

    def on_mount(self) -> None:
        # This is a daemon thread and not one of Textual's workers. Textual waits for those at exit,
        # so a peer that doesn't answer would delay it.
        threading.Thread(target=self._poll, daemon=True).start()
        # A peer that hangs raises no error for a long time, so only a timer can notice it.
        self.set_interval(1, self._show_headline)
        self._show_headline()

    def on_unmount(self) -> None:
        self._is_open = False
        self._due.set()

    def _poll(self) -> None:
        while self._is_open:
            try:
                with connect() as client:
                    outcome = self.read(client)
            # If this thread ended, the screen would show old figures without a word.
            except Exception as error:
                self.expire()
                outcome = error
            self.call_later(self._arrived, outcome)
            self._due.wait(INTERVAL_S)
            self._due.clear()

    def _arrived(self, result: Any) -> None:
        """Display the result of `read`, or the exception that it raised."""
        if isinstance(result, ControlError):
            self._problem = f"{result.message}; {result.hint}".rstrip("; ")
        elif isinstance(result, Exception):
            self._problem = f"{result!r}; if this lasts, report it as a bug"
        else:
            self._problem, self._read_s = "", time.time()
            self._title = self.show(result)
        self._show_headline()

    def warning(self) -> str:
        """Return a line that says how old the screen's data is and why, or "" if it is current."""
        age_s = time.time() - self._read_s
        if not self._problem and age_s < STALE_S:
            return ""
        why = self._problem or "waiting for this machine's peer to answer"
        return f"not up to date ({format_duration(int(age_s))} old): {why}"

    def _show_headline(self) -> None:
        warning = self.warning()
        line = [(warning, "bold red")] if warning else self._title
        if line == self._shown_line:
            return
        self._shown_line = line
        text = as_text([line])
        # A new layout takes time, and only a headline that wraps or has wrapped needs one.
        wraps = text.cell_len > self.size.width or self._headline.size.height > 1
        self._headline.update(text, layout=wraps)
        self.set_class(bool(warning), "stale")

    # ---- commands ----

    def action_help(self) -> None:
        self.app.push_screen(Help())

    def action_confirm(self, verb: str, *options: str) -> None:
        """Run a command on the jobs that are chosen now, once the user has agreed."""
        if chosen := self.chosen_jobs():
            jobs = self.applicable(verb, chosen)
            if not jobs:
                self.notify(f"There is nothing to {verb} in the marked jobs.")
                return
            words = [verb, *options, *(job.id for job in jobs)]
            question = Confirmation(verb, jobs, len(chosen) - len(jobs))
            self.app.push_screen(question, partial(self._answered, words))

    def _answered(self, words: list[str], is_yes: bool | None) -> None:
        if is_yes:
            for table in self.query(Table):
                table.mark(set())
            self.run_command(*words)

    @work(thread=True)
    def run_command(self, *words: str) -> None:
        """Run `grid WORDS`, and show the end of what it says."""
        app = self.app
        process = subprocess.run(
            [*GRID_PROGRAM, *words], input="", capture_output=True, errors="replace"
        )
        message = "\n".join(map(clean, process.stderr.splitlines()[-MESSAGE_LINES_MAX:]))
        if process.returncode:
            app.notify(message, severity="error", timeout=ERROR_SHOWN_S, markup=False)
        else:
            app.notify(message, markup=False)
        self.expire()
        self._due.set()
