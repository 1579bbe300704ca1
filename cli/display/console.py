"""Writes all output of the program `grid`, through the single instance `console`.

Data goes to stdout, and messages for the user go to stderr. Colours and live lines are used only on
a terminal that supports them. Live lines, such as progress bars, stay at the bottom of the screen
and are redrawn in place. Every write erases the live lines first and draws them again afterwards.

Messages may contain text from other machines, so control characters are removed from them. A job's
own output is passed on byte for byte, unless it goes to a terminal. In that case
`cli.display.terminal` filters it.
"""

from __future__ import annotations

import contextlib
import json
import os
import sys
import threading
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import TextIO

from msgspec import Struct, to_builtins

from cli.display.terminal import Filter, Screen
from cli.display.text import Line, Lines, clean, fit_line, one_line, unfolded, wrap_lines
from grid.ipc.answers.following import Problem
from grid.ipc.errors import CodedError
from grid.ipc.phrases import EMPTY, format_duration

SCHEMA = 1
"""The version of the JSON output. Every JSON object includes it under the key "schema"."""
_STYLES = {
    "title": "2",
    "bold": "1",
    "dim": "2",
    "red": "31",
    "green": "32",
    "yellow": "33",
    "cyan": "36",
}
# The colour of the unfilled part of a progress bar.
_EMPTY_STYLE = "90"
_WRAP_OFF, _WRAP_ON = "\x1b[?7l", "\x1b[?7h"
_ERASE_DOWN = "\r\x1b[J"
# A hint that begins with one of these is a command, and is printed after "Try:".
_PROGRAMS = ("grid ", "pip ", "uv ", "sudo ", "nvidia-smi")


def with_hint(message: str, hint: str) -> str:
    """Return the message, followed by the hint as a sentence of its own if there is one."""
    if not hint:
        return message
    advice = f"Try: {hint}" if hint.startswith(_PROGRAMS) else hint[:1].upper() + hint[1:]
    return f"{message.rstrip('.')}{'' if message.endswith('?') else '.'} {advice}"


class StdoutClosed(Exception):
    """The reader of stdout has closed it, as `head` does in `grid logs | head`."""


class Console:
    """The stdout and stderr of one command. `json` and `debug` reflect the command's flags."""

    def __init__(self) -> None:
        self.json = False
        self.debug = False
        # The live lines, and whether they are on the screen. A `Line` is a list of (text, style),
        # where a style is a key of `_STYLES` or "".
        self._live: Lines = []
        self._is_drawn = False
        self._busy_text = ""
        self._stop_timer = threading.Event()
        self._timer_thread: threading.Thread | None = None
        # This is true while the terminal or file of stderr ends in an unfinished line. That line
        # may be from stdout, if both streams go to the same place.
        self._is_mid_line = False
        # The filters remove dangerous escape sequences from their streams. They note in `_screen`
        # what the other sequences have changed, so that `restore` can undo it.
        self._screen = Screen()
        self._stdout, self._stderr = Filter(self._screen), Filter(self._screen)

    # -- data

    def data(self, text: str) -> None:
        """Print one line to stdout."""
        self.raw(text.encode("utf-8", "surrogateescape") + b"\n", plain=True)

    def raw(self, data: bytes, *, plain: bool = False) -> None:
        """Write bytes to stdout. On a terminal, dangerous escape sequences are removed.

        If `plain` is true, a terminal gets no escape sequences at all, not even colours. Raises
        StdoutClosed.
        """
        self._write(self._stdout.feed(data, plain=plain) if _is_tty(sys.stdout) else data)

    def restore(self) -> None:
        """Restore the terminal's colours and cursor, if a job's output has changed them."""
        if undo := self._screen.restore():
            with contextlib.suppress(OSError, ValueError):
                print(
                    undo, end="", file=sys.stderr if _is_tty(sys.stderr) else sys.stdout, flush=True
                )

    def _write(self, data: bytes) -> None:
        if not data:
            return
        self._erase()
        try:
            sys.stdout.buffer.write(data)
            sys.stdout.buffer.flush()
        except (BrokenPipeError, ValueError):
            self._swallow_stdout()
            raise StdoutClosed from None
        if _have_one_destination():
            self._is_mid_line = not data.endswith(b"\n")
        self._draw()

    def record(self, *parts: Struct | Mapping[str, object]) -> None:
        """Print the keys of all `parts` as one JSON object, on a line of its own.

        A part is a struct of `cli.records`, or an answer of the peer as it arrived.
        """
        merged = {"schema": SCHEMA}
        for part in parts:
            merged |= to_builtins(part, builtin_types=(bytes,))
        self.data(json.dumps(merged, separators=(",", ":"), default=bytes.hex))

    def lines(self, lines: Iterable[Line]) -> None:
        """Print styled lines, such as a table, to stdout."""
        # `unfolded` splits a line at any line breaks in its text, and indents the further parts.
        self._write(
            "\n".join(render(line, sys.stdout) for line in unfolded(lines)).encode() + b"\n"
        )

    # -- messages

    def say(self, text: str = "", style: str = "") -> None:
        """Print a message to stderr in a single style."""
        self.say_line(*[[(line, style)] for line in text.splitlines() or [""]])

    def note(self, text: str) -> None:
        """Print a minor message, dimmed."""
        self.say(text, "dim")

    def alert(self, text: str) -> None:
        """Print a message that needs the user's attention."""
        self.say(text, "yellow")

    def warn(self, text: str) -> None:
        """Print an alert that begins with "warning:"."""
        self.alert(f"warning: {text}")

    def report(self, record: Struct, text: str) -> None:
        """Print `record` with `--json`, and otherwise the message `text`."""
        if self.json:
            self.record(record)
        else:
            self.say(text)

    def say_line(self, *lines: Line) -> None:
        """Print styled lines to stderr. On a terminal they are wrapped to its width."""
        self._erase()
        self.restore()
        self._fresh_line()
        lines = tuple(unfolded(lines))
        if is_terminal(sys.stderr):
            width, _ = size()
            lines = tuple(wrap_lines(map(_cleaned, lines), width))
        self._write_stderr("".join(f"{render(line, sys.stderr)}\n" for line in lines))
        self._draw()

    def raw_stderr(self, data: bytes) -> None:
        """Write bytes to stderr. On a terminal, dangerous escape sequences are removed."""
        # The job's leader starts a notice on a new line of stderr, but can't know whether that
        # stream is shown together with stdout.
        if data.startswith(b"grid: "):
            self._fresh_line()
        data = self._stderr.feed(data) if _is_tty(sys.stderr) else data
        if data:
            self._erase()
            with contextlib.suppress(OSError, ValueError):
                sys.stderr.buffer.write(data)
                sys.stderr.flush()
            self._is_mid_line = not data.endswith(b"\n")
            self._draw()

    def fail(self, error: CodedError | Problem) -> None:
        """Print an error as one line on stderr or, with `--json`, as one JSON object on stdout."""
        self.live([])
        message = one_line(error.message)
        hint = one_line(error.hint)
        if self.json:
            from cli.records import Failed

            with contextlib.suppress(StdoutClosed):
                self.record(Failed(Problem(error.code, message, hint)))
            return
        self.say_line([("error:", "red"), (f" {with_hint(message, hint)}", "")])

    # -- live lines

    def live(self, lines: Sequence[Line]) -> None:
        """Replace the live lines with `lines`. Do nothing if stderr is not a terminal."""
        if is_terminal(sys.stderr):
            self._erase()
            self._live = [_cleaned(line) for line in lines]
            self._draw()

    def busy(self, text: str) -> None:
        """Show `text` and a timer as a live line, which appears after one second.

        The next output removes the line.
        """
        self._busy_text = text
        if self._timer_thread is None and is_terminal(sys.stderr):
            self._stop_timer.clear()
            self._timer_thread = threading.Thread(target=self._tick, daemon=True)
            self._timer_thread.start()

    def _tick(self) -> None:
        began_s = time.monotonic()
        while not self._stop_timer.wait(1.0):
            elapsed = format_duration(round(time.monotonic() - began_s))
            self.live([[(f"{self._busy_text} … {elapsed}", "dim")]])

    @contextlib.contextmanager
    def whole_screen(self) -> Iterator[None]:
        """Switch to the terminal's alternate screen during the block, for use with `frame`."""
        # Mode 1049 is the alternate screen, and 25 the visible cursor. "h" sets a mode, "l" clears
        # it.
        self._write(b"\x1b[?1049h\x1b[?25l")
        try:
            yield
        finally:
            self._write(b"\x1b[?25h\x1b[?1049l")

    def frame(self, lines: Sequence[Line]) -> None:
        """Replace the content of the whole screen with `lines`."""
        width, height = size()
        shown = [render(fit_line(line, width), sys.stdout) for line in lines[:height]]
        # Go to the top left (H), overwrite each line and erase its rest (K), and erase all below
        # (J).
        self._write(("\x1b[H" + "\x1b[K\n".join(shown) + "\x1b[J").encode("utf-8", "replace"))

    def _erase(self) -> None:
        """Take the live lines off the screen. Also stop `busy`, unless its timer calls this."""
        if self._timer_thread is not None and self._timer_thread is not threading.current_thread():
            self._stop_timer.set()
            self._timer_thread.join()
            self._timer_thread = None
            self._live = []
        if self._is_drawn:
            self._write_stderr(_ERASE_DOWN)
            self._is_drawn = False

    def _fresh_line(self) -> None:
        """End any unfinished line of output that the next message would otherwise continue."""
        if self._is_mid_line:
            self._write_stderr("\n")
            self._is_mid_line = False

    def _draw(self) -> None:
        """Draw the live lines, unless erasing them would also erase an unfinished line."""
        if self._live and not self._is_mid_line:
            width, height = size()
            lines = self._live[: height - 1]
            text = "".join(f"{render(fit_line(line, width - 1), sys.stderr)}\n" for line in lines)
            # Move the cursor back up (A) to the first live line at once, so that `_erase` only has
            # to erase downwards. Later we could not tell how far up that is, because some terminals
            # rewrap their lines when the window is narrowed, and others cut them.
            self._write_stderr(f"{_WRAP_OFF}{text}\x1b[{len(lines)}A{_WRAP_ON}")
            self._is_drawn = True

    def _write_stderr(self, text: str) -> None:
        with contextlib.suppress(OSError, ValueError):
            # If stderr can't encode a character, it escapes the character, so this write raises no
            # encoding error.
            sys.stderr.write(text)
            sys.stderr.flush()

    @staticmethod
    def _swallow_stdout() -> None:
        """Redirect stdout to /dev/null, so that Python reports no broken pipe when it exits."""
        with contextlib.suppress(OSError, ValueError):
            null = os.open(os.devnull, os.O_WRONLY)
            os.dup2(null, sys.stdout.fileno())
            os.close(null)


console = Console()


def size() -> tuple[int, int]:
    """Return the terminal's width and height in characters."""
    import shutil

    return shutil.get_terminal_size()


def stdout_width() -> int:
    """Return the width of the terminal on stdout, or 0 if lines may have any length."""
    return size()[0] if is_terminal(sys.stdout) else 0


def is_terminal(stream: TextIO) -> bool:
    """Return whether `stream` is a terminal that supports cursor movement."""
    return _is_tty(stream) and os.environ.get("TERM") != "dumb"


def _is_tty(stream: TextIO) -> bool:
    try:
        return stream.isatty()
    except (ValueError, AttributeError):
        return False


def _have_one_destination() -> bool:
    """Return whether stdout and stderr go to one terminal, file or pipe, as with `2>&1`."""
    if _is_tty(sys.stdout) and _is_tty(sys.stderr):
        return True
    try:
        return os.path.sameopenfile(sys.stdout.fileno(), sys.stderr.fileno())
    except (OSError, ValueError, AttributeError):
        return False


def render(line: Line, stream: TextIO) -> str:
    """Return `line` as text for `stream`. If colours are unavailable, titles are in upper case."""
    if not is_terminal(stream) or os.environ.get("NO_COLOR"):
        return "".join(
            clean(text.upper() if style == "title" else text) for text, style in line
        ).rstrip()
    return "".join(_painted(clean(text), _STYLES.get(style, "")) for text, style in line)


def _cleaned(line: Line) -> Line:
    return [(clean(text), style) for text, style in line]


def _painted(text: str, code: str) -> str:
    """Colour `text` with an ANSI code, except for a progress bar's unfilled part, which is grey."""
    # `EMPTY` is the character of which the unfilled part consists.
    if (unfilled_start := text.find(EMPTY)) >= 0:
        return (
            _painted(text[:unfilled_start], code)
            + f"\x1b[{_EMPTY_STYLE}m{text[unfilled_start:]}\x1b[0m"
        )
    return f"\x1b[{code}m{text}\x1b[0m" if code and text else text
