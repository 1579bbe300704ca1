"""Runs a program in a pseudo-terminal, and emulates the screen that its user would see."""

import contextlib
import os
import pty
import re
import select
import signal
import subprocess
import termios
import time

import pyte

from tests import PATIENCE_S

ENTER, ESCAPE, TAB, DOWN, END = "\r", "\x1b", "\t", "\x1b[B", "\x1b[F"
LEFT = "\x1b[D"


class Window(contextlib.AbstractContextManager):
    def __init__(self, command, environment=os.environ, size=(80, 24), folder=None, **variables):
        self.screen, self.written = pyte.Screen(*size), b""
        self._stream = pyte.ByteStream(self.screen)
        self._ours, theirs = pty.openpty()
        termios.tcsetwinsize(theirs, size[::-1])
        kept = {k: v for k, v in environment.items() if k not in ("COLUMNS", "LINES", "NO_COLOR")}
        env = kept | {"TERM": "xterm-256color", "LC_ALL": "C.UTF-8"} | variables
        self.process = subprocess.Popen(
            command,
            stdin=theirs,
            stdout=theirs,
            stderr=theirs,
            env=env,
            cwd=folder,
            start_new_session=True,
        )
        os.close(theirs)

    def __exit__(self, *error):
        self.process.kill()
        self.process.wait()
        os.close(self._ours)

    @property
    def text(self):
        return "\n".join(line.rstrip() for line in self.screen.display)

    def receive(self, within_s):
        """Return the program's next output without showing it, or b"" if there is none."""
        with contextlib.suppress(OSError):  # The program has ended.
            if select.select([self._ours], [], [], max(within_s, 0))[0]:
                return os.read(self._ours, 1 << 20)
        return b""

    def read(self, within_s):
        data = self.receive(within_s)
        self.written += data
        self._stream.feed(data)
        return data

    def see(self, pattern):
        """Wait until the screen matches a regular expression, and return the match."""
        deadline = time.monotonic() + PATIENCE_S
        while not (match := re.search(pattern, self.text, re.MULTILINE)):
            assert time.monotonic() < deadline, f"{pattern!r} is not in:\n{self.text}"
            assert self.read(1) or self.process.poll() is None, self.text
        return match

    def press(self, keys, pattern=""):
        os.write(self._ours, keys.encode())
        return pattern and self.see(pattern)

    def click(self, word, pattern):
        """Click on the first place at which the screen shows `word`."""
        before = self.text[: self.see(word).start()].split("\n")
        place = f"\x1b[<0;{len(before[-1]) + 1};{len(before)}"
        self.press(f"{place}M{place}m", pattern)

    def resize(self, width, height):
        self.screen.resize(height, width)
        termios.tcsetwinsize(self._ours, (height, width))
        self.process.send_signal(signal.SIGWINCH)

    def quit(self):
        self.press("q")
        return self.finish()

    @property
    def is_cooked(self):
        """True if the terminal echoes keys and collects them into lines, as it did at first."""
        usual = termios.ECHO | termios.ICANON
        return termios.tcgetattr(self._ours)[3] & usual == usual

    def finish(self):
        """Show the rest of the program's output, and return its exit status."""
        deadline = time.monotonic() + PATIENCE_S
        while self.read(deadline - time.monotonic()):
            pass
        return self.process.wait(PATIENCE_S)
