"""Holds a job's printed output for clients such as `grid logs -f`.

The output has two parts. The script's stdout and stderr are stored in files, which stay after the
job has ended. The prints of tasks are kept in memory, and the oldest are dropped when they exceed a
size limit.

The order between the two streams is kept only for the grid's own notices, such as that of a
restart, because their place says which output belongs to which attempt.

A client uses long polling. It sends the positions up to which it has read, and gets an
answer as soon as there is something new. The peer keeps no state about clients. A client that
loses its connection can therefore repeat the poll at any peer that has the same output.
"""

from __future__ import annotations

import contextlib
import json
import os
from collections import deque
from collections.abc import Callable, Iterable, Mapping
from functools import cached_property
from itertools import islice
from pathlib import Path
from typing import Any, NamedTuple

import trio

from dht.atomic import replacing
from dht.core.identity import PeerId
from grid.ipc.ranges import Range, RangeSet
from grid.platform.files import sync
from grid.protocol import limits
from grid.protocol.answers import Poll
from grid.protocol.job import FINAL

CHUNK_BYTES_MAX = 256 << 10
"""The amount of output that one answer to a poll may carry."""
PRINT_ENTRY_BYTES = 64
"""The overhead that is counted for each print, so that the size limit bounds tiny prints too."""
STDOUT_COPIES_MAX = 128
"""The most live copies of tasks' stdout in one answer. A command shows far fewer, and the text
itself arrives with the tasks' results.
"""
PROGRESS_S = 0.2
"""If only the job's progress has changed, a poll waits at least this long. Progress can change
thousands of times a second.
"""
NOTICES = "notices.json"
"""The file beside the streams that holds `JobOutput._notices`."""
NOTICES_MAX = 200
"""Each notice with a recorded place costs a client one more poll. Later ones follow stdout."""


class _Print(NamedTuple):
    """A piece of a task's output."""

    peer: PeerId
    stage: int
    task: int
    fd: int
    data: bytes


class JobLog:
    """The file that holds one output stream of a job's script.

    The file can have gaps, because this peer may have been unreachable or may have crashed while
    the output was produced. The missing byte ranges are recorded in a second file with the suffix
    `.missing`.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        self.length = path.stat().st_size if path.exists() else 0
        self._sidecar = path.with_name(path.name + ".missing")
        self._missing = self._load_missing()
        # `sync` flushes only if these two counts differ. Existing content counts as one write,
        # because an earlier process may not have flushed it.
        self._writes = int(self.length > 0)
        self._synced_writes = 0

    def _load_missing(self) -> RangeSet:
        try:
            return RangeSet((int(lo), int(hi)) for lo, hi in json.loads(self._sidecar.read_bytes()))
        except FileNotFoundError:
            return RangeSet()
        # Without the list of gaps, we cannot tell which bytes are valid. All of them count as
        # missing, so they are fetched from other peers.
        except (OSError, ValueError, TypeError):
            return RangeSet([(0, self.length)] if self.length else [])

    def _save_missing(self) -> None:
        """Save the list of gaps, so that it survives a restart of the peer.

        Errors, such as a full disk, are ignored. The list in memory stays correct, and the next
        change to the gaps tries to save it again.
        """
        with contextlib.suppress(OSError):
            if self._missing:
                with replacing(self._sidecar) as file:
                    file.write(json.dumps(list(self._missing)).encode())
            else:
                self._sidecar.unlink(missing_ok=True)

    def read(self, at: int, size: int) -> bytes:
        """Return up to `size` bytes from position `at`, and stop at the first gap."""
        end = min(at + size, self.length)
        for lo, _ in self._missing.intersect(at, end) if 0 <= at < end else ():
            end = min(end, lo)
        if at >= end or at < 0:
            return b""
        with self.path.open("rb") as file:
            file.seek(at)
            return file.read(end - at)

    def write_at(self, at: int, data: bytes) -> None:
        """Write `data` at position `at`. The position may be inside the existing output, or beyond
        its end, which leaves a gap. Raises OSError.
        """
        self.expect(at)
        with self.path.open("r+b" if self.path.exists() else "w+b") as file:
            file.seek(at)
            file.write(data)
        self._writes += 1
        if self._missing.remove(at, at + len(data)):
            self._save_missing()
        self.length = max(self.length, at + len(data))

    def expect(self, length: int) -> None:
        """Record that the stream has at least `length` bytes. Those beyond its end become a gap."""
        if length > self.length:
            self._missing.add(self.length, length)
            self._save_missing()
            self.length = length

    def shorten(self, length: int) -> None:
        """Cut the stream to `length` bytes.

        After a network split, a job can have several separate histories, called branches. When this
        peer abandons a branch, the output that came from that branch must be removed.
        """
        if length < self.length:
            with contextlib.suppress(OSError):
                os.truncate(self.path, length)
            self._missing.remove(length, self.length)
            self._save_missing()
            self.length = length

    def readable(self, at: int) -> bool:
        """Return whether the byte at position `at` is present."""
        return 0 <= at < self.length and at not in self._missing

    def missing(self) -> list[Range]:
        """Return the gaps as half-open byte ranges."""
        return list(self._missing)

    def sync(self) -> None:
        """Flush the written output to the disk. This may run in a thread. Raises OSError."""
        writes = self._writes
        if self._synced_writes < writes:
            with self.path.open("rb") as file:
                sync(file.fileno())
            self._synced_writes = writes


class Prints:
    """The most recent prints of a job's tasks, in a buffer of limited size.

    Prints are numbered from 0 in order of arrival. Each is a tuple of the peer, the task's stage
    and index, the file descriptor, and the text.
    """

    def __init__(self) -> None:
        self._lines: deque[_Print] = deque()
        self._bytes = 0
        self.next = 0
        """The number that the next print will get."""
        self.whole = True
        """True as long as no print has been dropped."""

    def add(self, peer: PeerId, stage: int, index: int, fd: int, data: bytes) -> None:
        """Append a print, and drop the oldest prints if the buffer is over its limit."""
        self._lines.append(_Print(peer, stage, index, fd, data))
        self._bytes += len(data) + PRINT_ENTRY_BYTES
        self.next += 1
        while self._bytes > limits.PRINT_BYTES_MAX and len(self._lines) > 1:
            self._bytes -= len(self._lines.popleft().data) + PRINT_ENTRY_BYTES
            self.whole = False

    def after(self, number: int, size: int) -> tuple[list[_Print], int]:
        """Return the prints from `number` on, and the number of the next print after them.

        The prints total at most `size` bytes, except that the first is returned even if it is
        larger. Of the copies of stdout, only the latest `STDOUT_COPIES_MAX` are among them.
        """
        first = self.next - len(self._lines)
        start = max(number, first)
        entries: list[_Print] = []
        for entry in islice(self._lines, start - first, None):
            if entries and size < len(entry.data):
                break
            size -= len(entry.data)
            entries.append(entry)
        copies = [at for at, entry in enumerate(entries) if entry.fd == 1]
        skipped = set(copies[:-STDOUT_COPIES_MAX])
        kept = [entry for at, entry in enumerate(entries) if at not in skipped]
        return kept, start + len(entries)

    def of_task(self, stage: int, index: int) -> bytes:
        """Return the concatenated prints of one task that are still in the buffer."""
        return b"".join(data for _, s, i, _, data in self._lines if (s, i) == (stage, index))


class JobOutput:
    """One job's output, as this peer shows them to clients."""

    def __init__(self, folder: Path, clear: bool = False) -> None:
        if clear:
            for name in ("stdout", "stderr"):
                (folder / name).unlink(missing_ok=True)
                (folder / f"{name}.missing").unlink(missing_ok=True)
            (folder / NOTICES).unlink(missing_ok=True)
        self.stdout = JobLog(folder / "stdout")
        self.stderr = JobLog(folder / "stderr")
        self.prints = Prints()
        self.updated = trio.lowlevel.ParkingLot()
        """The polls that wait for new output or progress."""
        self.held_from: tuple[int, int] | None = None
        """A position in stdout and one in stderr. Output beyond them is withheld from users. The
        value is None if all output is shown. Output is withheld while it comes from a branch that
        may still be abandoned (see `JobLog.shorten`).
        """
        self.filling: bytes | None = None
        """While missing output is being fetched from other peers, this is the id of that output's
        branch. Otherwise it is None.
        """
        self.version = 0
        """A counter that `changed` increments, by which a poll notices progress."""

    def changed(self) -> None:
        """Wake the waiting polls, because the job's state or progress has changed."""
        self.version += 1
        self.updated.unpark_all()

    def write_at(self, fd: int, at: int, data: bytes) -> None:
        """Store bytes at position `at` of stdout (`fd` 1) or stderr (`fd` 2). Raises OSError."""
        is_new_notice = fd == 2 and at == self.stderr.length and b"\ngrid: " in b"\n" + data
        self.log(fd).write_at(at, data)
        if is_new_notice:
            self.place_notices([(self.stdout.length, self.stderr.length)])
        self.updated.unpark_all()

    def place_notices(self, places: Iterable[tuple[int, int]]) -> None:
        """Record the lengths that stdout and stderr had after some of the grid's notices."""
        notices = sorted({*self._notices, *places})[:NOTICES_MAX]
        if notices != self._notices:
            self._notices[:] = notices
            # If this fails, the notices only lose their places after a restart.
            with contextlib.suppress(OSError):
                self.stderr.path.with_name(NOTICES).write_text(json.dumps(notices))

    @cached_property
    def _notices(self) -> list[tuple[int, int]]:
        """The lengths that stdout and stderr had after each of the grid's notices was written."""
        try:
            saved = json.loads(self.stderr.path.with_name(NOTICES).read_bytes())
            return [(int(out_end), int(err_end)) for out_end, err_end in saved]
        except (OSError, ValueError, TypeError):
            return []

    def _read(
        self, out_offset: int, err_offset: int, params: dict[str, Any]
    ) -> tuple[bytes, bytes]:
        """Return the next parts of stdout and stderr, which end at the next notice at the
        latest.
        """
        out_end, err_end = self.end(1, params), self.end(2, params)
        if out_offset >= 0 and self.stderr.readable(err_offset):
            unread = (ends for ends in self._notices if err_offset < ends[1] <= err_end)
            out_limit, err_end = next(unread, (out_end, err_end))
            out_end = min(out_end, out_limit)
        room = CHUNK_BYTES_MAX
        out = self.stdout.read(out_offset, min(room, max(out_end - out_offset, 0)))
        err = self.stderr.read(err_offset, min(room - len(out), max(err_end - err_offset, 0)))
        return out, err

    def sync(self) -> None:
        """Flush stdout and stderr to the disk. Raises OSError."""
        self.stdout.sync()
        self.stderr.sync()

    @property
    def has_gaps(self) -> bool:
        """True if a part of stdout or of stderr is missing on this machine."""
        return bool(self.stdout.missing() or self.stderr.missing())

    def log(self, fd: int) -> JobLog:
        """Return the stored stdout if `fd` is 1, and the stored stderr otherwise."""
        return self.stdout if fd == 1 else self.stderr

    def hold(self, held_from: tuple[int, int] | None) -> None:
        """Withhold all output that comes after the given positions in stdout and stderr.

        If `held_from` is None, all output is shown.
        """
        if held_from != self.held_from:
            self.held_from = held_from
            self.changed()

    def end(self, fd: int, params: Mapping[str, Any]) -> int:
        """Return the position up to which a poll may read a stream.

        A peer that is filling gaps in its own copy sets "held" in `params`, and may then read
        withheld output too.
        """
        length = self.log(fd).length
        return (
            length
            if self.held_from is None or params.get("held")
            else min(length, self.held_from[fd - 1])
        )

    def _has_more(self, params: dict[str, Any]) -> bool:
        """Return True if there is output to read at one of the positions of a poll."""
        positions = ((1, params.get("stdout", -1)), (2, params.get("stderr", -1)))
        return 0 <= params.get("print", -1) < self.prints.next or any(
            position < self.end(fd, params) and self.log(fd).readable(position)
            for fd, position in positions
        )

    async def await_news(self, params: dict[str, Any], has_ended: Callable[[], bool]) -> None:
        """Wait for new output, new progress or the job's end.

        In `params`, "stdout", "stderr" and "print" are the positions from which to read, and -1
        skips that stream. "seen" is the last `version` that the client received. "wait_s" is the
        longest time to wait.
        """
        wait_s = min(max(float(params.get("wait_s", 0.0)), 0.0), limits.POLL_S_MAX)
        with trio.move_on_after(wait_s):
            began_s = trio.current_time()
            while not self._has_more(params) and not has_ended():
                if (
                    self.version != params.get("seen", -1)
                    and trio.current_time() - began_s >= PROGRESS_S
                ):
                    break
                with trio.move_on_after(PROGRESS_S):
                    await self.updated.park()

    def answer(self, params: dict[str, Any], state: str) -> tuple[Poll, bytes]:
        """Return the answer to a poll, and a body of stdout, stderr and prints, in that order."""
        room = CHUNK_BYTES_MAX
        out_offset, err_offset, first_print = (
            int(params.get(name, -1)) for name in ("stdout", "stderr", "print")
        )
        out, err = self._read(out_offset, err_offset, params)
        prints, next_print = (
            self.prints.after(first_print, room - len(out) - len(err))
            if first_print >= 0
            else ([], first_print)
        )
        # A stream that the client skips (position -1) counts as read to its end.
        has_all_out = out_offset + len(out) >= (self.stdout.length if out_offset >= 0 else -1)
        has_all_err = err_offset + len(err) >= (self.stderr.length if err_offset >= 0 else -1)
        has_all_prints = first_print < 0 or next_print >= self.prints.next
        answer = Poll(
            version=self.version,
            state=state,
            stdout=(out_offset, len(out)),
            stderr=(err_offset, len(err)),
            prints=[
                (stage, index, fd, peer.hex(), len(data)) for peer, stage, index, fd, data in prints
            ],
            print_next=next_print,
            final=state in FINAL and has_all_out and has_all_err and has_all_prints,
        )
        # Only a peer that fills its gaps sets "held".
        if params.get("held") and self._notices:
            answer.notices = self._notices
        return answer, out + err + b"".join(data for *_, data in prints)
