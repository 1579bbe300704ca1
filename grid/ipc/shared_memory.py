"""Memory that a driver shares with its peer and the workers there, for pages too large for a frame.

A page is copied once, where possible into memory that held an earlier page: fresh memory costs the
kernel more than the copy does. The memory has no name in a file system, so a crash leaves nothing;
other processes open it by its descriptor in /proc. Rules this file keeps:

- a block that was sent is not touched before the peer says that no process maps it (`Released`);
  then it is written anew or given up;
- blocks in use and spare ones together have at most the bytes that the peer allowed; spare ones are
  given up soon;
- `write` returns "" before it writes anything if there is no memory to be had.
"""

from __future__ import annotations

import contextlib
import mmap
import os
import threading
import time
from typing import TypeAlias

from grid.platform import memory

Buffer: TypeAlias = bytes | bytearray | memoryview

BLOCKS_MAX = 64
"""Each takes a descriptor here and in the peer."""
SPARES_MAX = 4
"""Blocks kept for later pages. A script that waits for its results needs one or two."""
SPARE_S = 5.0
"""After so long, a spare block is given up."""
STEP_BYTES = 16 << 20
"""How much is copied before other threads get a turn."""


class SharedMemory:
    """The blocks of a driver. Threads may use it at once."""

    def __init__(self, bytes_max: int) -> None:
        self.bytes_max = bytes_max if memory.has_memfd() else 0
        self.closed = threading.Event()
        """Set it to have all spare blocks given up at once."""
        self._lock = threading.Lock()
        self._sent: dict[str, _Block] = {}
        self._spares: list[_Block] = []  # the one used last, whose pages are warm, is last
        self._sweeping = False

    @property
    def size(self) -> int:
        """Bytes of all blocks."""
        return sum(block.size for block in (*self._sent.values(), *self._spares))

    def write(self, parts: list[Buffer], size: int) -> str:
        """Copy the parts into a block and return its path; "" if there is none to be had."""
        if size > self.bytes_max:
            return ""
        with self._lock:
            block = self._take(size)
        if block is None:
            return ""
        try:
            block.write(parts)
        except BaseException as error:
            self.released(block.path, False)
            if isinstance(error, OSError | ValueError):  # no room, or a system that can't
                return ""
            raise
        return block.path

    def released(self, path: str, reusable: bool) -> None:
        """The peer is done with a block."""
        with self._lock:
            block = self._sent.pop(path, None)
            if block is None:
                return
            if not reusable or len(self._spares) >= SPARES_MAX:
                block.close()
                return
            block.since_s = time.monotonic()
            self._spares.append(block)
            if not self._sweeping:
                self._sweeping = True
                # Python is shutting down, which frees the spares.
                with contextlib.suppress(RuntimeError):
                    threading.Thread(target=self._sweep, name="grid-shared", daemon=True).start()

    def _take(self, size: int) -> _Block | None:
        """Return a block for this size, spare or new; None: there is no room."""
        block = self._spares.pop() if self._spares else None
        while self._spares and self.size + size > self.bytes_max:
            self._spares.pop(0).close()
        if self.size + size > self.bytes_max or len(self._sent) >= BLOCKS_MAX:
            if block is not None:
                block.close()
            return None
        if block is None:
            try:
                block = _Block()
            except OSError:
                return None
        block.size = size
        self._sent[block.path] = block
        return block

    def _sweep(self) -> None:
        """Give up spare blocks until none is left. Runs in a thread of its own."""
        while True:
            closed = self.closed.wait(SPARE_S / 2)
            with self._lock:
                before_s = time.monotonic() - SPARE_S
                while self._spares and (closed or self._spares[0].since_s < before_s):
                    self._spares.pop(0).close()
                if not self._spares:
                    self._sweeping = False
                    return


class _Block:
    """A piece of shared memory, mapped here from its second use on."""

    def __init__(self) -> None:
        self.size = 0
        self.since_s = 0.0
        self._is_new = True
        self._map: mmap.mmap | None = None
        self._fd = memory.anonymous_file("grid-page")
        self.path = memory.shared_path(self._fd)

    def write(self, parts: list[Buffer]) -> None:
        """Hold the parts, `size` bytes together. Raises OSError, ValueError."""
        if self._is_new:  # writing spares the kernel clearing the memory first
            self._is_new = False
            with open(self._fd, "wb", closefd=False) as file:
                file.writelines(parts)
            return
        at = 0
        with memoryview(self._fit()) as target:
            for part in filter(len, parts):
                source = memoryview(part).cast("B")
                for start in range(0, len(source), STEP_BYTES):
                    with source[start : start + STEP_BYTES] as piece:
                        target[at + start : at + start + len(piece)] = piece
                at += len(source)

    def _fit(self) -> mmap.mmap:
        """Map exactly `size` bytes, with all of their memory in place."""
        there = 0
        if self._map is None:
            os.ftruncate(self._fd, self.size)
            self._map = mmap.mmap(self._fd, self.size)
        elif len(self._map) != self.size:
            there = min(len(self._map), self.size) // mmap.PAGESIZE * mmap.PAGESIZE
            self._map.resize(self.size)
        else:
            return self._map
        for at in range(there, self.size, STEP_BYTES):
            memory.populate(self._map, at, min(STEP_BYTES, self.size - at), writable=True)
        return self._map

    def close(self) -> None:
        """Give up the memory, which is freed once no other process maps it."""
        if self._map is not None:
            self._map.close()
        with contextlib.suppress(OSError):
            os.close(self._fd)
