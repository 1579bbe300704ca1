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
from collections.abc import Sequence
from functools import partial
from typing import Any, Final

from textual import work
from textual.app import ComposeResult
from textual.binding import Binding
from textual.screen import ModalScreen, Screen
from textual.widgets import Static

from cli.display.jobs import job_label
from cli.display.text import Line, clean, listed, short
from cli.options import connect
from cli.peer_process.spawn import GRID_PROGRAM
from cli.top.widgets import Footer, Table, as_text
from grid.ipc.answers.jobs import JobRow
from grid.ipc.control_client import Client, ControlError

INTERVAL_S: Final = 2.0
ERROR_SHOWN_S: Final = 20.0
MESSAGE_LINES_MAX: Final = 8
JOB_KEYS: Final = [("c", "confirm('cancel')", "cancel"), ("r", "confirm('retry', '-d')", "retry")]
NEXT_KEY: Final = Binding("tab", "app.focus_next", "next")


class Confirmation(ModalScreen[bool]):
    """Asks a question, to which only the key y answers yes."""

    BINDINGS = [
        ("y", "dismiss(True)", "yes"),
        ("n", "dismiss(False)", "no"),
        Binding("escape,q,enter", "dismiss(False)"),
    ]

    def __init__(self, question: str) -> None:
        super().__init__()
        self._question = question

    def compose(self) -> ComposeResult:
        yield Static(as_text([[(self._question, "bold"), (" (y/n)", "")]]))
        yield Footer()


class Page(Screen[None]):
    """A screen with a headline, which shows the result of `read` at intervals."""

    AUTO_FOCUS = "Table, Pane"

    def __init__(self) -> None:
        super().__init__()
        self._headline = Static("asking this machine's peer", id="headline")
        self._due = threading.Event()
        """Set this to wake the polling thread before its interval is over."""
        self._is_open = True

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

    def compose(self) -> ComposeResult:
        yield self._headline
        yield from self.parts()
        yield Footer()

    # ---- polling ----

    def on_mount(self) -> None:
        # This is a daemon thread and not one of Textual's workers. Textual waits for those at exit,
        # so a peer that doesn't answer would delay it.
        threading.Thread(target=self._poll, daemon=True).start()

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
            line = [(f"not up to date: {result.message}; {result.hint}".rstrip("; "), "red")]
        elif isinstance(result, Exception):
            line = [(f"not up to date: {result!r}; if this lasts, report it as a bug", "red")]
        else:
            line = self.show(result)
        self._headline.update(as_text([line]), layout=False)

    # ---- commands ----

    def action_confirm(self, *command: str) -> None:
        """Run a command on the jobs that are chosen now, once the user has agreed."""
        if jobs := self.chosen_jobs():
            names = listed([f"{job_label(job)} ({short(job.id)})" for job in jobs])
            words = [*command, *(job.id for job in jobs)]
            question = Confirmation(f"{command[0].capitalize()} {names}?")
            self.app.push_screen(question, partial(self._answered, words))

    def _answered(self, words: list[str], is_yes: bool | None) -> None:
        if is_yes:
            self.query_one(Table).marked.clear()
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
