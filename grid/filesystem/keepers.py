"""Who kept the confirmed catalogue when a peer last heard of it; and so, when a branch may take its
place.

A branch may begin from an old log, whose voters have handed the catalogue on since. That they
answer proves nothing. So each peer remembers the last group that it heard of, also without a
replica, and a branch waits for a majority of each group that those whom it waits for remember.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

import trio

from dht.core.identity import ID_BYTES, PeerId
from grid.filesystem.messages import MEMBERS_MAX, Members, Standing, Status
from grid.protocol import codec
from grid.replication import aside
from grid.storage.blobs.disk import Disk, replace_file


class Keepers:
    """last: the members of the confirmed history whose leader spoke to this peer last."""

    def __init__(self, home: Path, path: Path, disk: Disk) -> None:
        self.last: Members = aside.read(home, path, lambda data: codec.decode(data, Members)) or ()
        self._saved = self.last
        self._path = path
        self._disk = disk
        self._saving = trio.Lock()

    async def hear(self, leader: Standing) -> None:
        """Remember a leader's group. What can't be saved now is saved when it speaks again."""
        if leader.provisional:
            return
        members = self.last = tuple(
            PeerId(node.peer[:ID_BYTES]) for node in leader.members[:MEMBERS_MAX]
        )
        # a slow disk holds up one survey only
        if members != self._saved and not self._saving.locked():
            async with self._saving:
                with suppress(OSError):
                    await self._disk.run(
                        replace_file, self._disk, self._path, codec.encode(members)
                    )
                    self._saved = members


def are_back(awaited: Members, history: bytes, statuses: Mapping[PeerId, Status]) -> bool:
    """Return whether most of a group, and of each that followed it, answer and keep no other
    history than this.
    """
    back = {
        peer
        for peer, status in statuses.items()
        if status.standing is None or status.standing.history == history
    }
    groups = [awaited]
    for group in groups:  # grows by at most one for each peer
        if 2 * len(back.intersection(group)) <= len(group):
            return False
        for peer in group:
            if peer in statuses and (later := statuses[peer].keepers) and later not in groups:
                groups.append(later)
    return True
