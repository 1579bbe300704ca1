"""Holds the messages about live edits back while the terminal shows a program."""

from __future__ import annotations

import contextlib
import re
import threading
from collections.abc import Callable, Iterator
from typing import Final

from cli.commands.shell import keyboard
from cli.display.console import console
from cli.display.text import clean

NOTICES_MAX: Final = 100
"""Only this many messages wait for a prompt, or are remembered so that they aren't repeated."""
MODE: Final = re.compile(rb"\x1b\[\?(47|1047|1049|2004)([hl])")
"""Matches a switch to the alternate screen or back, or of bracketed paste (2004)."""
MODE_BYTES_MAX: Final = 8


class Notices:
    """Shows messages only at a prompt, so that none is written into a full-screen program.

    A line editor turns bracketed paste on while it waits for a line. So do editors, but on the
    alternate screen. Messages that meet no prompt are shown when the visit ends.
    """

    def __init__(self) -> None:
        self.show: Callable[[str], None] = console.warn
        self._lock = threading.Lock()
        self._is_shown: dict[str, bool] = {}
        self._is_editing = self._is_full_screen = False
        self._tail = b""

    def add(self, text: str) -> None:
        """Show a message as soon as that is harmless, unless it is a repetition."""
        with self._lock:
            self._is_shown.setdefault(clean(text), False)
            if len(self._is_shown) > NOTICES_MAX:
                del self._is_shown[next(iter(self._is_shown))]
            if self._is_at_prompt or not keyboard.has_terminal():
                self.flush(self.show)

    @contextlib.contextmanager
    def showing(self, output: bytearray) -> Iterator[None]:
        """Take note of the command's output, which the block writes."""
        with self._lock:
            seen = self._tail + output
            self._tail = seen[-MODE_BYTES_MAX:]
            was_at_prompt = self._is_at_prompt
            for mode, switch in MODE.findall(seen):
                self._is_editing = (mode, switch) == (b"2004", b"h")
                if mode != b"2004":
                    self._is_full_screen = switch == b"h"
            # If a prompt is all that this output has, the messages fit best before it.
            if self._is_at_prompt and not was_at_prompt and output.startswith(b"\x1b[?2004h"):
                self.flush(self.show)
            yield
            if self._is_at_prompt:
                self.flush(self.show)

    def flush(self, show: Callable[[str], None]) -> None:
        """Show the waiting messages."""
        for text, is_shown in self._is_shown.items():
            if not is_shown:
                self._is_shown[text] = True
                show(text)

    @property
    def _is_at_prompt(self) -> bool:
        return self._is_editing and not self._is_full_screen
