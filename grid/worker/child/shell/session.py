"""Runs one command of `grid shell`, on a pseudo-terminal or with three pipes.

One thread runs `pump`, which sends the output to the user's connection, the *reader*. The send
blocks while the reader is slow, and so does the command once its terminal or pipe is full. Each
connection has another thread, which runs `serve` and passes the input on.

An ordinary command gets SIGHUP when its connection ends, as under ssh. A *main* terminal goes on.
Its output is then only added to a bounded backlog, from which the next reader continues.
"""

from __future__ import annotations

import contextlib
import fcntl
import math
import os
import select
import signal
import socket
import struct
import subprocess
import termios
import threading
import time
from collections import deque
from collections.abc import Iterable, Mapping, Sequence
from io import BytesIO, FileIO
from typing import Final

from grid.ipc import terminal, terminal_modes
from grid.ipc.channel import Channel, ChannelClosed
from grid.worker.child.shell import replay

READ_BYTES: Final = 64 << 10
BACKLOG_BYTES_MAX: Final = 8 << 20
"""This exceeds the output that can be on its way when a connection breaks, so none is missed."""
CHUNK_OVERHEAD_BYTES: Final = 128
"""The memory that each piece of the backlog takes beyond its bytes."""
RECENT_BYTES: Final = 256 << 10
"""A user who returns to a terminal is shown this much of its latest output."""
LOOK_S: Final = 0.1
"""The interval at which a silent command is checked for its end."""
PING_S: Final = 5.0
"""A silent connection is tested this often. Unread input would hide that the user has left."""
LINGER_S: Final = 2.0
"""After a command's end, pipes that other processes hold are read until they are silent so long."""
LAST_READS_MAX: Final = 64
"""This many reads empty a terminal after its command's end. Background jobs may write for ever."""
USUAL_MODES: Final = {"IUTF8": 1}
"""A terminal gets these if its user's modes are unknown."""
DEFAULT_SIGNALS: Final = signal.valid_signals() - {signal.SIGKILL, signal.SIGSTOP}


class Session:
    """One command. The constructor starts it, and raises OSError if that fails.

    The descriptors close when the last thread has let go of this object, so that none can be given
    to another file while a thread is still using it.
    """

    def __init__(
        self,
        argv: Sequence[bytes],
        env: Mapping[bytes, bytes],
        attach: terminal.Attach,
        is_main: bool,
    ) -> None:
        self.has_terminal = bool(attach.term)
        self.exit: terminal.Exit | None = None
        """The last message, once all output has been sent."""
        self._is_main = is_main
        self._waits = attach.waits and not self.has_terminal
        self._lock = threading.Lock()
        """Held while output is added and sent, so that a new reader misses and repeats none."""
        self._reader: Channel | None = None
        self._newest: socket.socket | None = None
        """The socket of the latest connection, which may be waiting for the lock."""
        self._ticket = 0
        self._backlog: deque[tuple[int, bytes]] = deque()
        """The latest pieces of output, each with the descriptor that it was written to."""
        self._backlog_bytes = self._output_bytes = self._input_bytes = 0
        self._outputs: dict[FileIO, int] = {}
        with contextlib.ExitStack() as far_ends:
            if self.has_terminal:
                stdin = stdout = stderr = self._open_terminal(far_ends, attach)
            else:
                stdin, stdout, stderr = (self._open_pipe(far_ends, fd) for fd in range(3))
            # `posix_spawn` can't give the command a controlling terminal on macOS.
            self._process = subprocess.Popen(
                argv,
                stdin=stdin,
                stdout=stdout,
                stderr=stderr,
                env=env,
                start_new_session=True,
                preexec_fn=self._prepare_child,
            )
        self.pid = self._process.pid

    def _prepare_child(self) -> None:
        """Run between fork and exec, where no lock may be taken that another thread could hold."""
        if self.has_terminal:
            # This is what gives Ctrl-C and Ctrl-Z their effect.
            fcntl.ioctl(0, termios.TIOCSCTTY, 0)
        for number in DEFAULT_SIGNALS:
            signal.signal(number, signal.SIG_DFL)
        signal.pthread_sigmask(signal.SIG_SETMASK, ())

    def _open_terminal(self, far_ends: contextlib.ExitStack, attach: terminal.Attach) -> int:
        master, slave = os.openpty()
        far_ends.callback(os.close, slave)
        self._input = FileIO(master, "r+")
        self._outputs[self._input] = 1
        terminal_modes.apply(slave, attach.modes or USUAL_MODES)
        self._resize(attach.size)
        return slave

    def _open_pipe(self, far_ends: contextlib.ExitStack, fd: int) -> int:
        read_end, write_end = os.pipe()
        if fd:
            self._outputs[FileIO(read_end)] = fd
        else:
            self._input = FileIO(write_end, "w")
        far_end = write_end if fd else read_end
        far_ends.callback(os.close, far_end)
        return far_end

    # ---- output ----

    def pump(self) -> int:
        """Pass the output on until the command has ended, and return the status for `finish`."""
        poll = select.poll()
        files = {file.fileno(): file for file in self._outputs}
        for fd in files:
            poll.register(fd, select.POLLIN)
        reads_left = LAST_READS_MAX if self.has_terminal else math.inf
        linger_s = LOOK_S if self.has_terminal else LINGER_S
        sent_s = time.monotonic()
        while (code := self._process.poll()) is None or (files and reads_left):
            has_exited = code is not None
            reads_left -= int(has_exited)
            # A command closes its output just before it exits.
            wait_s = LOOK_S if files else LOOK_S / 10
            events = poll.poll(1000 * (linger_s if has_exited else wait_s))
            if has_exited and (self._reader is None if self._waits else not events):
                break
            # An error comes first, since the output that follows it may make the user's end leave.
            for fd, _ in sorted(events, key=lambda event: -self._outputs[files[event[0]]]):
                if data := _read(files[fd]):
                    self.emit(self._outputs[files[fd]], data)
                else:
                    poll.unregister(files.pop(fd))
            if time.monotonic() > sent_s + PING_S:
                sent_s = time.monotonic()
                self.emit(1, b"")
        assert code is not None
        return code if code >= 0 else 128 - code

    def finish(self, exit_: terminal.Exit) -> None:
        """Send the exit status. This blocks while a reader is stalled."""
        with self._lock:
            self._send(exit_)
            self.exit = exit_

    def emit(self, fd: int, data: bytes) -> None:
        """Add to the command's output. This blocks while a reader is stalled."""
        with self._lock:
            self._output_bytes += len(data)
            if data and self._is_main:
                self._backlog.append((fd, data))
                self._backlog_bytes += len(data) + CHUNK_OVERHEAD_BYTES
                while self._backlog_bytes > BACKLOG_BYTES_MAX:
                    self._backlog_bytes -= len(self._backlog.popleft()[1]) + CHUNK_OVERHEAD_BYTES
            self._send(terminal.Output(fd), data)

    def _send(self, message: terminal.FromServer, body: bytes = b"") -> None:
        try:
            if self._reader is not None:
                self._reader.send(message, body)
        except ChannelClosed:
            self._lose_reader()

    def _lose_reader(self) -> None:
        self._reader = None
        if not self._is_main:
            self._signal(signal.SIGHUP)
            self._signal(signal.SIGCONT)

    # ---- connections ----

    def attach(self, connection: socket.socket, channel: Channel, attach: terminal.Attach) -> bool:
        """Make a connection the reader, and return True. Raises ChannelClosed.

        A new connection replaces the present one, which may be that of a closed laptop. One that
        resumes is refused if another has come since, or the two would keep replacing each other.
        """
        if attach.ticket not in (0, self._ticket):
            channel.send(terminal.Replaced())
            return False
        self._ticket += int(self._is_main)
        ticket = self._ticket
        previous, self._newest = self._newest, connection
        if previous is not None:
            # This also ends a send that is stalled, and so frees the lock.
            with contextlib.suppress(OSError):
                previous.shutdown(socket.SHUT_RDWR)
        with self._lock:
            offset = attach.offset
            if self.has_terminal and not attach.ticket:
                offset = self._output_bytes - RECENT_BYTES
            position = self._output_bytes - sum(len(data) for _, data in self._backlog)
            offset = max(offset, position)
            channel.send(terminal.Attached(ticket, self.has_terminal, offset, self._input_bytes))
            for fd, data in self._replayed():
                if unseen := data[max(0, offset - position) :]:
                    channel.send(terminal.Output(fd), unseen)
                position += len(data)
            self._reader = channel
            if self.exit is not None:
                channel.send(self.exit)
        if attach.term and self.has_terminal and offset + len(self._backlog):
            # A full-screen program redraws itself at this signal, even if the size is the same.
            self._resize(attach.size)
            self._signal(signal.SIGWINCH)
        return True

    def _replayed(self) -> Iterable[tuple[int, bytes]]:
        """Return the backlog as a new reader gets it."""
        if not self.has_terminal:
            return self._backlog
        # A query may be split over several pieces.
        output = BytesIO(replay.without_queries(b"".join(data for _, data in self._backlog)))
        return [(fd, output.read(len(data))) for fd, data in self._backlog]

    def serve(self, channel: Channel) -> None:
        """Pass a connection's input on, until that raises ChannelClosed."""
        try:
            while True:
                message, body = channel.receive()
                if isinstance(message, terminal.Resize):
                    self._resize(message.size)
                elif body:
                    self._write(memoryview(body))
                elif not self.has_terminal:
                    self._input.close()
        finally:
            with self._lock:
                if self._reader is channel:
                    self._lose_reader()
            if not (self._is_main or self.has_terminal):
                self._input.close()

    def _write(self, data: memoryview) -> None:
        self._input_bytes += len(data)
        # The command may have closed its input. ValueError means that its end has been sent.
        with contextlib.suppress(OSError, ValueError):
            while data:
                data = data[self._input.write(data) :]

    def _resize(self, size: terminal.Size) -> None:
        if self.has_terminal:
            fcntl.ioctl(self._input, termios.TIOCSWINSZ, struct.pack("4H", *size, 0, 0))

    def _signal(self, number: signal.Signals) -> None:
        """Signal the command's process group, and the one in its terminal's foreground."""
        groups = [self.pid] if self._process.returncode is None else []
        with contextlib.suppress(OSError):
            groups += [os.tcgetpgrp(self._input.fileno())] if self.has_terminal else []
        # A terminal without a foreground gives 0, which would mean the server's own group.
        for group in dict.fromkeys(filter(None, groups)):
            with contextlib.suppress(OSError):
                os.killpg(group, number)


def _read(file: FileIO) -> bytes:
    try:
        return file.read(READ_BYTES)
    except OSError:
        # This is how Linux reports that no process has the terminal open any more.
        return b""
