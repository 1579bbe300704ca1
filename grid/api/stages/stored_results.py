"""Tracks references to large results, which remain on the machine that computed them.

In a submitted job that passes futures as arguments, a worker stores a large result as a blob, like
an object of `grid.put`, and reports only the blob's name. A dependent call can then start at once
on the same machine, while the blob's second copy is made in the background. The caller fetches the
blob only if it reads the future. docs/design/dependent-calls.md has the design.

A result is *spent* once neither its future nor an unfinished call needs it. The newest spent
results are kept, because a lost result is computed again from its predecessors, and because
`--reuse` needs them. Older ones are discarded.
"""

from __future__ import annotations

import weakref
from collections import deque
from typing import Any

from grid.api.call_types import Body
from grid.api.channel import open_stages
from grid.api.pickling import placeholders, serialize
from grid.api.refs import Ref
from grid.api.session.session import Session
from grid.api.stages.outcomes import PickledSegment, Refs, open_file
from grid.ipc import wire

SPENT_BYTES_MAX = 512 << 20
"""The total size of the spent results that are kept. The newest is kept even if it is larger."""


class StoredResult(PickledSegment):
    """The result of one task, which has arrived in a segment of the kind `IN_BLOB`."""

    _stored: Ref[Any]

    def __init__(self, session: Session, body: Body, path: str, offset: int) -> None:
        super().__init__(session, body, path, offset)
        name, size, self._is_cheap = serialize.load_results(self._view())[0]
        self._stored = Ref(name, size)
        self._release = weakref.finalize(self._stored, spent.add, session, name, size)
        self._release.atexit = False

    def open(self) -> wire.Buffer:
        """Return the stored segment. Raises OSError, or GridError if it is lost for good."""
        # A restarted script will read this result too. It is therefore kept, unless computing it
        # again is faster than copying it. The log has the same rule for other results.
        if not self._is_cheap:
            self._release.detach()
        return open_file(self._session.requests.fetch(self._stored.name, self._stored.size))

    def argument_segment(self, index: int, refs: Refs) -> bytes:
        refs.append(self._stored)
        return placeholders.segment_of(placeholders.Stored(self._stored.name, self._stored.size, 0))


class _Spent(open_stages.Stage):
    """The spent results that are still stored, oldest first.

    The flusher's thread discards them. A finalizer can't do that itself, because it may have
    interrupted the sending of another message.
    """

    _session: Session

    def __init__(self) -> None:
        self._results: deque[tuple[str, int]] = deque()

    def add(self, session: Session, name: str, size: int) -> None:
        # A task discards nothing, because it may run again and need the data.
        if not session.worker:
            self._session = session
            self._results.append((name, size))
            session.flusher.soon(self)

    def flush(self) -> None:
        results = self._results
        total = sum(size for _, size in results.copy())
        while total > SPENT_BYTES_MAX and len(results) > 1:
            name, size = results.popleft()
            total -= size
            self._session.send(wire.Discard((name,)))

    def forget(self) -> None:
        """Forget the spent results, which the script's checkpoint is about to delete."""
        self._results = deque()


spent = _Spent()
