"""Starts the view of `grid top` in the terminal's own colours and character set."""

from __future__ import annotations

import codecs
import gc
import locale
import os
import sys
from typing import Any, Final

from textual import events
from textual.app import App
from textual.binding import Binding

from cli.display.text import cell_len
from cli.top.overview import Overview
from cli.top.widgets import Table

_ASCII: Final = dict(zip("▁▂▃▄▅▆▇█░─━│┌┐└┘…", "_.:-=+*#.-=|++++~", strict=True))


class Top(App[None]):
    """The application. It paints no background, so it suits dark and light terminals alike."""

    CSS_PATH = "top.tcss"
    ENABLE_COMMAND_PALETTE = False
    ALLOW_SELECT = False
    BINDINGS = [("q", "quit", "quit"), Binding("ctrl+c", "quit", priority=True)]

    def __init__(self) -> None:
        super().__init__(ansi_color=True)

    def get_default_screen(self) -> Overview:
        return Overview()

    async def on_event(self, event: events.Event) -> None:
        """Carry out each key before the next one is looked at.

        Textual would pass it through the queue of the widget that has the focus. Keys that are
        typed quickly would then act on a screen or a table that an earlier one has left.
        """
        if not isinstance(event, events.Key):
            await super().on_event(event)
            return
        self.clear_notifications()
        if isinstance(self.focused, Table) and self.focused.edit_filter(event):
            return
        if active_binding := self.active_bindings.get(event.key):
            await self.run_action(active_binding.binding.action, active_binding.node)

    def on_mount(self) -> None:
        self.set_interval(1, self._end_without_terminal)

    def _end_without_terminal(self) -> None:
        """Exit if the terminal has closed without a SIGHUP, or Textual would keep a core busy."""
        if not os.isatty(0) and not self.is_headless:
            os._exit(1)


def _substitute(error: Any) -> tuple[str, int]:
    """Replace a character that the terminal lacks with ASCII of the same width."""
    character = error.object[error.start]
    return _ASCII.get(character, "?" * cell_len(character)), error.start + 1


def run() -> int:
    """Show the view until the user closes it, and return the exit status."""
    codecs.register_error("grid-top", _substitute)
    # Textual draws on stderr. Python would write UTF-8 there even with LC_ALL=C.
    sys.stderr.reconfigure(encoding=locale.getencoding(), errors="grid-top")  # type: ignore[union-attr]
    app = Top()
    # A full garbage collection over the imported modules would delay a key now and then.
    gc.freeze()
    app.run()
    return app.return_code or 0
