"""Filters a job's output before it reaches the user's terminal.

A job runs on other people's machines, so its output may contain malicious escape sequences. The
filter is an allowlist that keeps colours and progress bars working. The output is allowed to move
the cursor, but it can redraw only the lines that the job itself has written.

The output can't alter earlier screen content, the window title, the clipboard or the terminal's
modes. Nor can it make the terminal send a reply, or reverse the direction of text. These guarantees
also hold if an escape sequence is split across several chunks.
"""

from __future__ import annotations

import codecs
import re

# These patterns are compiled on first use, because most commands never need them.
_TOKEN = (
    r"\x1b\[(?P<numbers>[0-?]{0,128})(?P<command>[ -/]{0,4}[@-~])"
    # Control strings, which set titles and hyperlinks, for example.
    r"|\x1b[\]PX^_][^\x07\x1b\n]{0,4096}(?:\x07|\x1b\\)"
    # A sequence that the end of the chunk cuts off. It is kept for the next chunk.
    r"|(?P<unfinished>\x1b(?:\[[0-?]{0,128}[ -/]{0,4}"
    r"|[\]PX^_][^\x07\x1b\n]{0,4096}\x1b?|[ -/]{0,4})\Z)"
    r"|\x1b[ -/]{0,4}[0-~]"
    r"|\x07"
)
_CONTROLS = "\x00-\x07\x0b\x0c\x0e-\x1f\x7f-\x9f\udc80-\udc9f\u202a-\u202e\u2066-\u2069"
"""The unsafe characters: C0 controls except backspace, tab, CR and LF; C1 controls, both as UTF-8
and as single bytes; and the Unicode controls for text direction.
"""
_UNSAFE = f"[{_CONTROLS}]"
_NOT_TEXT = f"[{_CONTROLS}\b]|\r(?!\n)"
_COLOUR = r"[0-9;:]*"


def visible(text: str) -> str:
    """Replace every control character, except tabs and line endings, with a visible mark."""
    return re.sub(_NOT_TEXT, "�", text)


class Screen:
    """Tracks a job's changes to the terminal. The filters for stdout and stderr share one
    `Screen`.
    """

    def __init__(self) -> None:
        self.rows = 0
        """The job has written this many lines above the cursor, and is allowed to redraw them."""
        self._coloured = False
        self._cursor_hidden = False

    def control(self, numbers: str, command: str) -> str:
        """Return the safe form of the sequence `ESC [ numbers command`, or "" to drop it.

        The allowed commands are m (colours), ?25h and ?25l (show and hide the cursor), A and F
        (up), B and E (down), C, D and G (within the line), K (erase in the line) and J (only to
        erase below the cursor).
        """
        count = int(numbers or 1) if numbers.isdigit() or not numbers else None
        if command == "m" and re.fullmatch(_COLOUR, numbers):
            self._coloured = bool(numbers.strip("0"))
        elif numbers == "?25" and command in ("h", "l"):
            self._cursor_hidden = command == "l"
        elif count is None:
            return ""
        elif command in ("A", "F"):
            up = min(count or 1, self.rows)
            self.rows -= up
            if up != (count or 1):
                return f"\x1b[{up}{command}" if up else ""
        # At the bottom of the screen, "cursor down" does not scroll, so `rows` would become too
        # large. ESC D is sent instead, because it scrolls as a line feed does.
        elif command in ("B", "E"):
            down = min(count or 1, 1_000)
            self.rows += down
            carriage_return = "\r" if command == "E" else ""
            return "\x1bD" * down + carriage_return
        elif command not in ("C", "D", "G", "K") and not (command == "J" and numbers in ("", "0")):
            return ""
        return f"\x1b[{numbers}{command}"

    def restore(self) -> str:
        """Return the sequences that reset the colours and show the cursor, where needed.

        After this call, the job can't redraw the lines that it has written so far.
        """
        undo = "\x1b[0m" if self._coloured else ""
        if self._cursor_hidden:
            undo += "\x1b[?25h"
        self.rows = 0
        self._coloured = False
        self._cursor_hidden = False
        return undo


class Filter:
    """Filters one output stream, chunk by chunk."""

    def __init__(self, screen: Screen) -> None:
        self._screen = screen
        self._decoder = codecs.getincrementaldecoder("utf-8")("surrogateescape")
        self._unfinished = ""

    def feed(self, data: bytes, *, plain: bool = False) -> bytes:
        """Return the filtered form of the next chunk. If `plain` is true, no escape sequences are
        allowed at all.
        """
        text = self._unfinished + self._decoder.decode(data)
        self._unfinished = ""
        return (visible(text) if plain else self._filtered(text)).encode("utf-8", "surrogateescape")

    def _filtered(self, text: str) -> str:
        parts = []
        position = 0
        for token in re.finditer(_TOKEN, text):
            parts.append(self._text(text[position : token.start()]))
            if token["command"]:
                parts.append(self._screen.control(token["numbers"], token["command"]))
            self._unfinished, position = token["unfinished"] or "", token.end()
        return "".join([*parts, self._text(text[position:])])

    def _text(self, text: str) -> str:
        self._screen.rows += text.count("\n")
        return re.sub(_UNSAFE, "�", text)
