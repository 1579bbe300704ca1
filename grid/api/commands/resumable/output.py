"""Prints the output of a single resumable command while it runs. This runs in the job's script.

A command's output normally reaches the job's log with its result, which may take days. The record
of a resumable program has its output so far, and each record extends the one before. The script can
therefore print it early. After a takeover, the script prints the same bytes again, so the log
repeats none of them.
"""

from __future__ import annotations

import sys
import threading
import zlib
from contextlib import suppress
from functools import partial

from grid.api.commands.resumable.pieces import Pieces
from grid.api.errors import GridError
from grid.api.folders import changes
from grid.api.session.current import current
from grid.ipc import progress, wire


class EarlyOutput:
    """Follows the command's records in a thread, from its construction until `rest` is called."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._is_over = False
        self._salt = b""
        self._printed = [(0, 0), (0, 0)]
        """The length and the checksum of what was printed of stdout and of stderr."""
        threading.Thread(target=self._follow, name="grid-output", daemon=True).start()

    def rest(self, out: bytes, err: bytes) -> list[memoryview]:
        """Stop printing, and return the parts of the command's final output that are new."""
        with self._lock:
            self._is_over = True
        # The result may be that of an attempt whose records were lost.
        views = memoryview(out), memoryview(err)
        return [
            view[length:] if zlib.crc32(view[:length]) == checksum else view
            for view, (length, checksum) in zip(views, self._printed, strict=True)
        ]

    def _follow(self) -> None:
        session = current()
        while session.error is None:
            # A piece may have been joined with others and deleted. The next record then has it.
            with suppress(GridError, OSError):
                # The leader answers once it has a record that the script has not seen.
                path = session.requests.ask(partial(wire.ResumeTask, stage=0, index=0)).path
                record = progress.decode(changes.read(path))
                session.requests.unlink(path)
                # The attempt may yet reject the record of a job that this one reuses.
                if record.job == session.setup.job:
                    self._print(record)

    def _print(self, record: progress.Progress) -> None:
        if record.salt != self._salt:
            self._salt = record.salt
            self._printed = [(0, 0), (0, 0)]
        outputs = (sys.stdout.buffer, record.out), (sys.stderr.buffer, record.err)
        for number, (stream, pieces) in enumerate(outputs):
            end = 0
            for piece in pieces:
                end += piece.size
                length, checksum = self._printed[number]
                if end <= length:
                    continue
                data = Pieces(record.salt).read(piece)[length - end :]
                with self._lock:
                    if self._is_over:
                        return
                    stream.write(data)
                    stream.flush()
                    self._printed[number] = end, zlib.crc32(data, checksum)
