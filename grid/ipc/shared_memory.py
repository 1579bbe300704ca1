"""Passes large arguments from a script to the other processes on its machine through shared memory.

The script's process sends the pickled arguments of its tasks to the peer in batches called pages. A
page that is too large for the socket is copied once into a block of shared memory, where the peer
and the worker processes read it. Blocks are reused where possible, because getting fresh memory
from the kernel costs more than the copy.

A block has no name in any file system, so a crash leaves nothing behind. Other processes open it
through its file descriptor in /proc.

- A block that was sent is reused only when no other process maps it. The peer reports this with
  `wire.Released`.
- Blocks in use and spare blocks together never exceed the size that the peer allows. Spare blocks
  are freed after a few seconds.
- If no memory is available, `SharedMemory.write` returns "", and the caller uses a file instead.
"""

from __future__ import annotations

import contextlib
import mmap
import os
import threading
import time

from grid.ipc.frames import Buffer
from grid.platform import memory

BLOCKS_MAX = 64
"""The most blocks in use at once. Each takes a file descriptor in this process and in the peer."""
SPARES_MAX = 4
"""The maximum number of unused blocks that are kept for reuse. A script that waits for its results
needs only one or two.
"""
SPARE_S = 5.0
"""The time after which an unused block is freed."""
STEP_BYTES = 1 << 20
"""The number of bytes that are copied at a time. New memory then stays in the processor's cache
between its allocation and the copy.
"""
TWO_THREADS_BYTES_MIN = 16 << 20
"""The size from which a new block is filled by two threads. Less takes a few milliseconds."""


class SharedMemory:
    """The pool of shared memory blocks of a script's process. It is thread-safe."""

    def __init__(self, bytes_max: int) -> None:
        self.bytes_max = bytes_max if memory.has_memfd() else 0
        self.closed = threading.Event()
        """This is set when the pool is no longer needed, which frees all spare blocks at once."""
        self._lock = threading.Lock()
        # The blocks that the peer has not released yet, by their paths.
        self._sent: dict[str, _Block] = {}
        # The most recently used block is last. It is reused first, since it may still be in the
        # CPU's cache.
        self._spares: list[_Block] = []
        self._sweeping = False

    @property
    def size(self) -> int:
        """The total size of all blocks in bytes."""
        return sum(block.size for block in (*self._sent.values(), *self._spares))

    def write(self, parts: list[Buffer], size: int) -> str:
        """Copy `parts`, `size` bytes in all, into a block. Return its path, or "" on failure."""
        if size > self.bytes_max:
            return ""
        with self._lock:
            block = self._take(size)
        if block is None:
            return ""
        try:
            block.write(parts)
        except BaseException as error:
            self.released(block.path, reusable=False)
            # Memory has run out.
            if isinstance(error, OSError):
                return ""
            raise
        return block.path

    def released(self, path: str, reusable: bool) -> None:
        """Take back a block that the peer is done with, and keep it as a spare if `reusable`."""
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
                # A thread can't start while Python shuts down, but the exit frees the blocks
                # anyway.
                with contextlib.suppress(RuntimeError):
                    threading.Thread(target=self._sweep, name="grid-shared", daemon=True).start()

    def _take(self, size: int) -> _Block | None:
        """Return a spare or new block for `size` bytes, or None if that would exceed a limit."""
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
        """Free spare blocks as they expire, until none is left. This runs in its own thread."""
        while True:
            closed = self.closed.wait(SPARE_S / 2)
            with self._lock:
                cutoff_s = time.monotonic() - SPARE_S
                while self._spares and (closed or self._spares[0].since_s < cutoff_s):
                    self._spares.pop(0).close()
                if not self._spares:
                    self._sweeping = False
                    return


class _Block:
    """One piece of shared memory.

    Most of the time that it takes to fill a new block is spent on allocating its pages, which two
    threads do faster than one. The kernel runs only one write(2) on a file at a time, though. The
    calling thread therefore writes from the start, while a second thread copies from the end
    through a mapping, until they meet. A reused block is filled through the mapping alone.
    """

    def __init__(self) -> None:
        self.size = 0
        self.since_s = 0.0
        """The monotonic time at which the block last became a spare."""
        self._map: mmap.mmap | None = None
        self._fd = memory.anonymous_file("grid-page")
        self.path = memory.shared_path(self._fd)

    def write(self, parts: list[Buffer]) -> None:
        """Fill the block with `parts`, which total `size` bytes. Raises OSError."""
        is_reused = os.fstat(self._fd).st_size > 0
        os.ftruncate(self._fd, self.size)
        views = [memoryview(part).cast("B") for part in filter(len, parts)]
        pieces = [
            view[at : at + STEP_BYTES] for view in views for at in range(0, len(view), STEP_BYTES)
        ]
        helper = threading.Thread(target=self._copy_from_end, args=(pieces,), name="grid-copy")
        try:
            if is_reused:
                self._copy_from_end(pieces)
            elif self.size >= TWO_THREADS_BYTES_MIN:
                with contextlib.suppress(RuntimeError):
                    helper.start()
            with open(self._fd, "wb", closefd=False) as file:
                file.seek(0)
                # `_copy_from_end` shortens the list, even during this call, so this writes only the
                # pieces that it has not copied. For a reused block, that is normally none.
                file.writelines(pieces)
        finally:
            pieces.clear()
            if helper.is_alive():
                helper.join()

    def _copy_from_end(self, pieces: list[memoryview]) -> None:
        """Copy the last of `pieces` into the block and remove it, until none is left.

        A piece stays in the list until it has been copied. After any failure here, `write`
        therefore writes the rest. Where two threads meet, both may write the same bytes.
        """
        with contextlib.suppress(IndexError, OSError, ValueError):
            mapping = self._map = self._map or mmap.mmap(self._fd, self.size)
            mapping.resize(end := self.size)
            while True:
                piece = pieces[-1]
                start = end - len(piece)
                memory.populate(mapping, start, end)
                mapping[start:end], end = piece, start
                pieces.pop()

    def close(self) -> None:
        """Close the block. The kernel frees its memory once no other process maps it."""
        self._map = None
        with contextlib.suppress(OSError):
            os.close(self._fd)
