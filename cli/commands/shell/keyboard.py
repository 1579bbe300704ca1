"""Passes this command's stdin, and the size of its terminal, on to a command in a job."""

from __future__ import annotations

import contextlib
import os
import select
import signal
import termios
import threading
import tty
from collections.abc import Iterator
from typing import Final

from cli.interrupts import handled
from grid.ipc import terminal
from grid.ipc.channel import Channel, ChannelClosed

READ_BYTES: Final = 256 << 10
CTRL_C: Final = b"\x03"
RESET: Final = (
    b"\x1b[?1047l\x1b[?1000;1002;1003;1004;1006;2004;2048l"
    b"\x1b[?1l\x1b>\x1b7\x1b[r\x1b8\x1b[m\x1b[?25h"
)
"""Undoes what a full-screen program may have left when its user detaches: the alternate screen,
reports of the mouse, pastes and size, the keys' modes, a scrolling region, colours, and a hidden
cursor.
"""


def has_terminal() -> bool:
    """Return True if the user types at a terminal, and reads the output there."""
    return os.isatty(0) and os.isatty(1)


def size() -> terminal.Size:
    """Return the terminal's rows and columns."""
    columns, rows = os.get_terminal_size(1)
    return rows or 24, columns or 80


class Escapes:
    """Finds `~.` at the start of a line, as ssh does. `~~` sends one tilde. It does no I/O."""

    def __init__(self) -> None:
        self._is_line_start = True
        self._holds_tilde = False

    def filter(self, typed: bytes) -> tuple[bytes, bool]:
        """Return the bytes to pass on, and whether the user wants to detach after those."""
        passed = bytearray()
        for byte in typed:
            if self._holds_tilde:
                self._holds_tilde = False
                if byte == ord("."):
                    return bytes(passed), True
                passed += b"~" if byte == ord("~") else bytes([ord("~"), byte])
            elif self._is_line_start and byte == ord("~"):
                self._holds_tilde = True
            else:
                passed.append(byte)
            self._is_line_start = byte in b"\r\n" + CTRL_C
        return bytes(passed), False


class Keyboard:
    """Reads stdin in a thread, so that input that nobody takes never holds up the output."""

    def __init__(self) -> None:
        self.is_raw = False
        self.has_detached = False
        """True once the user has asked to leave. The main thread then gets KeyboardInterrupt."""
        self.sent_bytes = 0
        self._channel: Channel | None = None
        self._is_connected = threading.Event()
        self._has_eof = False

    def connect(self, channel: Channel) -> None:
        """Send further input through `channel`."""
        self._channel = channel
        self._is_connected.set()
        if self._has_eof:
            self._send(terminal.Input())

    def disconnect(self) -> None:
        """Hold piped input back, and discard keystrokes, until the next `connect`."""
        self._is_connected.clear()

    @contextlib.contextmanager
    def reading(self, *, is_raw: bool) -> Iterator[None]:
        """Start to read. If `is_raw`, all keys go to the job until the end of the block."""
        # Both ends stay open, because the thread lives until the process exits.
        resized, on_resize = os.pipe()
        thread = threading.Thread(target=self._read, args=[resized], daemon=True)
        if not is_raw:
            thread.start()
            yield
            return
        settings = termios.tcgetattr(0)
        try:
            self.is_raw = True
            # The default would discard what the user has typed ahead.
            tty.setraw(0, termios.TCSANOW)
            with handled(lambda *_: os.write(on_resize, b"."), [signal.SIGWINCH]):
                thread.start()
                yield
        finally:
            self.is_raw = False
            # The terminal may have been closed.
            with contextlib.suppress(OSError, termios.error):
                termios.tcsetattr(0, termios.TCSANOW, settings)
                os.write(1, RESET)
            # Keys that are typed from now on are meant for the user's own shell.
            self._has_eof = True

    def _read(self, resized: int) -> None:
        escapes = Escapes()
        while (ready := _await_input(resized)) and not self._has_eof:
            if resized in ready:
                os.read(resized, READ_BYTES)
                self._send(terminal.Resize(size()))
                continue
            try:
                data = os.read(0, READ_BYTES)
            except BlockingIOError:
                continue
            except OSError:
                break
            if not data:
                break
            if self.is_raw:
                data, is_leaving = escapes.filter(data)
                is_connected = self._is_connected.is_set()
                if data and is_connected:
                    self._send(terminal.Input(), data)
                if is_leaving or (CTRL_C in data and not is_connected):
                    self.has_detached = True
                    signal.pthread_kill(threading.main_thread().ident or 0, signal.SIGTERM)
                    return
            else:
                self._is_connected.wait()
                self.sent_bytes += len(data)
                self._send(terminal.Input(), data)
        self._has_eof = True
        self._send(terminal.Input())

    def _send(self, message: terminal.ToServer, body: bytes = b"") -> None:
        with contextlib.suppress(ChannelClosed):
            if self._channel is not None:
                self._channel.send(message, body)


def _await_input(resized: int) -> list[int]:
    """Return the descriptors that can be read, or none if stdin is closed."""
    with contextlib.suppress(OSError):
        return select.select([0, resized], [], [])[0]
    return []
