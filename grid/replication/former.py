"""Remembers how far this peer's deleted replicas had come, for jobs that may still be running.

When a job's Raft group loses its majority, the survivors continue in a new group, called a *branch*
(see `recovery.py`). A branch is confirmed when most of the old voters have joined it. That keeps
all committed output only because a voter refuses a branch that lacks its entries. A voter that has
*given way* (deleted its replica because another branch has won) has no entries, however, until the
winner *enlists* it (gives it a new replica). If a third history reached it first, the voter would
help to confirm that one, whatever it lacks.

For example, A and B have committed a line of output, and A, B and C are then each cut off and open
a branch. A meets B and gives way. Before B has enlisted A, A meets C, and the two are a majority
without the line. A therefore goes on refusing what its replica would have refused.
"""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from typing import Final, TypeAlias

from dht.core.bounded import BoundedTable
from grid.protocol import codec
from grid.protocol.branches import Branch
from grid.replication.replica import Replica
from grid.storage.disk import write_file

JOBS_MAX: Final = 256
"""The number of jobs that are remembered. Another history usually enlists this peer in seconds."""
Former: TypeAlias = tuple[Branch, tuple[int, int]]
"""A deleted replica's branch, and the term and index of its last entry that may have been
committed. See `Replica.standing_branch` and `Replica.final_end`.
"""


class FormerReplicas:
    """The last replica with data that this peer had of each job. It is kept in the file `path`."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._table = BoundedTable[bytes, Former](JOBS_MAX)
        with suppress(OSError, codec.CodecError):
            self._table.update(codec.decode(path.read_bytes(), list[tuple[bytes, Former]]))

    def get(self, job: bytes) -> Former | None:
        """Return what is remembered of a job's replica, or None."""
        return self._table.get(job)

    def add(self, replica: Replica) -> None:
        """Remember a replica before its journal is deleted."""
        self._table.renew(replica.job, (replica.standing_branch, replica.final_end))
        # A full disk must not keep the journal, whose removal makes room.
        with suppress(OSError):
            write_file(self._path, codec.encode(list(self._table.items())))
