"""What a terminal gets of bytes that a job wrote.

Colours and progress bars work: output may redraw the lines that it has written itself. It can't
reach what was on the screen before, the title, the clipboard or the terminal's modes, make the
terminal answer, or turn text around. This is a list of what passes, and it doesn't matter where the
stream is cut.
"""

from __future__ import annotations

import codecs
import re

_TOKEN = re.compile(
    r"\x1b\[(?P<numbers>[0-?]{0,128})(?P<command>[ -/]{0,4}[@-~])"
    r"|\x1b[\]PX^_][^\x07\x1b\n]{0,4096}(?:\x07|\x1b\\)"  # strings, such as titles and links
    r"|(?P<unfinished>\x1b(?:\[[0-?]{0,128}[ -/]{0,4}|[\]PX^_][^\x07\x1b\n]{0,4096}\x1b?|[ -/]{0,4})\Z)"
    r"|\x1b[ -/]{0,4}[0-~]"
    r"|\x07"
)
_CONTROLS = "\x00-\x07\x0b\x0c\x0e-\x1f\x7f-\x9f\udc80-\udc9f\u202a-\u202e\u2066-\u2069"
"""C0 but for backspace, tab and line ends; C1, also as single bytes; what changes the direction of
text.
"""
_UNSAFE = re.compile(f"[{_CONTROLS}]")
_NOT_TEXT = re.compile(f"[{_CONTROLS}\b]|\r(?!\n)")
_COLOUR = re.compile(r"[0-9;:]*")


def visible(text: str) -> str:
    """Return lines of data with a mark for each control character."""
    return _NOT_TEXT.sub("�", text)


class Screen:
    """What a job's stdout and stderr have done to the terminal that they share."""

    def __init__(self) -> None:
        self.rows = 0
        """How many lines above the cursor are the job's."""
        self._coloured = False
        self._cursor_hidden = False

    def control(self, numbers: str, command: str) -> str:
        """Return what passes of a control sequence."""
        count = int(numbers or 1) if numbers.isdigit() or not numbers else None
        if command == "m" and _COLOUR.fullmatch(numbers):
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
        # at the screen's end these stay where they are, and line feeds don't
        elif command in ("B", "E"):
            down = min(count or 1, 1_000)
            self.rows += down
            return "\x1bD" * down + "\r" * (command == "E")
        elif command not in ("C", "D", "G", "K") and not (command == "J" and numbers in ("", "0")):
            return ""
        return f"\x1b[{numbers}{command}"

    def restore(self) -> str:
        """Return what undoes the job's settings. What is on the screen now is out of its reach."""
        undo = "\x1b[0m" * self._coloured + "\x1b[?25h" * self._cursor_hidden
        self.rows, self._coloured, self._cursor_hidden = 0, False, False
        return undo


class Filter:
    """One stream on its way to a terminal."""

    def __init__(self, screen: Screen) -> None:
        self._screen = screen
        self._decoder = codecs.getincrementaldecoder("utf-8")("surrogateescape")
        self._unfinished = ""

    def feed(self, data: bytes, *, plain: bool = False) -> bytes:
        """Return what to write for the next bytes. plain: they are data, which has no colours
        either.
        """
        text, self._unfinished = self._unfinished + self._decoder.decode(data), ""
        return (visible(text) if plain else self._filtered(text)).encode("utf-8", "surrogateescape")

    def _filtered(self, text: str) -> str:
        parts, at = [], 0
        for token in _TOKEN.finditer(text):
            parts.append(self._text(text[at : token.start()]))
            if token["command"]:
                parts.append(self._screen.control(token["numbers"], token["command"]))
            self._unfinished, at = token["unfinished"] or "", token.end()
        return "".join([*parts, self._text(text[at:])])

    def _text(self, text: str) -> str:
        self._screen.rows += text.count("\n")
        return _UNSAFE.sub("�", text)
