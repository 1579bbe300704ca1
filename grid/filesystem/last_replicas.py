"""Remembers which peers last held the catalogue, in order to decide when a branch can be confirmed.

The catalogue is the list of the files in `grid://`, the shared file system. The catalogue is
replicated by a Raft group. The group's voting members are called voters. When most of them are
unreachable, the survivors continue in a provisional copy called a branch (see `group.py`). The
original and each branch are called histories. Confirming a branch makes it permanent. That is
allowed only when the original cannot still be in use elsewhere.

A branch starts from a survivor's Raft log, and the voters in that log are the branch's old voters.
Answers from most of them do not prove that the original is out of use. That log may be outdated,
and those voters may since have handed the catalogue to other peers.

Every peer, even one without a replica, therefore stores the members of the last confirmed group
that it heard from. It reports them in `Status.keepers`. To confirm a branch, a majority of its old
voters must answer. Each of those voters remembers such a group, and a majority of each of these
groups must answer too. The same rule applies in turn to the groups that their members remember.

For example, C is switched off while the voters are A, B and C. The catalogue later moves to D, E
and F. If C returns while all the others are unreachable, it opens a branch. A and B answer later,
but they remember D, E and F as the replicas. The branch therefore stays provisional until two of
those answer too.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from contextlib import suppress
from pathlib import Path

import trio

from dht.core.identity import ID_BYTES, PeerId
from grid.filesystem.messages import MEMBERS_MAX, Members, Standing, Status
from grid.protocol import codec
from grid.replication import aside
from grid.storage.blobs.disk import Disk, replace_file


class LastReplicas:
    """This peer's record of the catalogue's last known replicas, which is saved on disk."""

    def __init__(self, home: Path, path: Path, disk: Disk) -> None:
        self.last: Members = aside.read(home, path, lambda data: codec.decode(data, Members)) or ()
        """The members of the last confirmed group that this peer heard from. The group's leader
        reported them.
        """
        self._saved = self.last
        self._path = path
        self._disk = disk
        self._saving = trio.Lock()

    async def hear(self, leader: Standing) -> None:
        """Remember the members that a leader reports, unless its history is provisional.

        If they cannot be saved to disk, that is tried again on the leader's next report.
        """
        if leader.provisional:
            return
        members = self.last = tuple(
            PeerId(node.peer[:ID_BYTES]) for node in leader.members[:MEMBERS_MAX]
        )
        # If a save is already running, do not wait for it. A slow disk then delays only one reply.
        if members != self._saved and not self._saving.locked():
            async with self._saving:
                with suppress(OSError):
                    await self._disk.run(
                        replace_file, self._disk, self._path, codec.encode(members)
                    )
                    self._saved = members


def are_back(
    awaited: Members, history: bytes, statuses: Mapping[PeerId, Status], revoked: Collection[PeerId]
) -> bool:
    """Return whether the branch `history` may be confirmed. `statuses` are the answers of the peers
    that were asked for their state.

    Confirmation requires a majority of the old voters, `awaited`. It also requires a majority of
    each group of replicas that these voters remember. The rule repeats for the groups that their
    members remember, and so on. A peer counts towards a majority only if it answered and does not
    hold a different history. The `revoked` peers will never answer, and no member would follow
    them, so they don't count as part of any group. They may have known of a later group, so the
    groups that any answering peer remembers are checked instead.
    """
    # A peer's `standing` describes the history that it holds, and is None if it has no replica.
    available_peers = {
        peer
        for peer, status in statuses.items()
        if status.standing is None or status.standing.history == history
    }
    groups = [awaited]
    # `groups` grows during the loop, but by at most one group for each peer, so the loop ends.
    for group in groups:
        valid_members = {peer for peer in group if peer not in revoked}
        if valid_members and 2 * len(available_peers & valid_members) <= len(valid_members):
            return False
        # Follow this group's members to the groups that they remember. A revoked member can't be
        # asked, so in that case follow every peer that has answered.
        for peer in group if valid_members.issuperset(group) else statuses:
            if (
                peer in statuses
                and (remembered_group := statuses[peer].keepers)
                and remembered_group not in groups
            ):
                groups.append(remembered_group)
    return True
