"""Keeps a job with `--in-place` from running a task, or its script, on two machines at once.

Such a job writes straight into a shared folder. A helper (a peer that runs tasks for the leader)
that has lost contact may still be writing there, so its tasks can't simply be started elsewhere.

A machine may write to the folder only while it holds a *folder lease* (see `grid.worker.in_place`).
The leader regularly checks on all lease holders, which is called a *roll call*. A roll call ends
when each folder lease but the leader's own belongs to a helper that has sent a heartbeat since the
roll call began. The folder lease of a helper that stays silent is revoked, and so is that of any
other leader. The roll call then lasts until the holder has removed the folder lease, or the folder
lease has expired.

After a roll call, every task that is running somewhere has therefore been *claimed*, which means
listed in a heartbeat. Tasks are queued again only if they are unclaimed after two roll calls in a
row, because a task may be moving between two helpers during one of them (see `claims.py`).
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import trio

from grid.protocol import limits
from grid.worker.in_place import lease as leases
from grid.worker.in_place.marker import REVOKED, Holder

if TYPE_CHECKING:
    from grid.scheduler.tasks.dispatcher import Dispatcher

SILENT_S: Final = 10.0
"""A helper's folder lease is revoked after this much silence, or after the lease of its claims if
that is longer. It is generous, because a revocation destroys the work of the helper's running
tasks.
"""


class Fence:
    """Holds the roll calls of the leader that has `lease`. The methods raise FolderError."""

    def __init__(self, scheduler: Dispatcher, lease: leases.FolderLease) -> None:
        self._scheduler = scheduler
        self._lease = lease

    async def run(self) -> None:
        """Queue the tasks of lost machines again, until cancelled."""
        while True:
            await trio.sleep(limits.HEARTBEAT_S)
            await self.roll_call()
            lost = self._scheduler.requeue_lost(trio.current_time())
            # Refuse late results of the lost runs. Such a result would finish the task, and so stop
            # its new run while that is still writing its files.
            self._scheduler.granted.withdraw(lost)

    async def roll_call(self, stops_all: bool = False) -> None:
        """Hold one roll call. With `stops_all`, revoke every folder lease but this leader's own.

        Each lease is a file in the *marker*, a subfolder of the shared folder. The marker is listed
        once per heartbeat, and a lease whose holder has not been heard goes through these steps:

        1. It is awaited for at least `SILENT_S`, except with `stops_all` or for a rival leader.
        2. It is revoked, by writing a file with its name plus `REVOKED`.
        3. If its holder doesn't remove it, this leader does. It first waits until the lease has
           expired (`LEASE_S`) and the holder has had time to kill its processes (`KILL_S`).
        """
        marker = self._lease.marker
        claims = self._scheduler.claims
        began_s = trio.current_time()
        awaited_since_s: dict[str, float] = {}
        revoked_since_s: dict[str, float] = {}
        while True:
            others = [
                holder for holder in await marker.holders() if holder.name != self._lease.name
            ]
            awaited_holders = [
                holder for holder in others if stops_all or not self._is_heard(holder, began_s)
            ]
            claims.fenced = [holder.peer for holder in awaited_holders if holder.is_revoked]
            if not awaited_holders:
                return
            now_s = trio.current_time()
            awaited_since_s = {
                holder.name: awaited_since_s.get(holder.name, now_s) for holder in awaited_holders
            }
            for name, peer, leads, is_revoked in awaited_holders:
                # A former leader that sends heartbeats is no rival. It has become a helper, and is
                # about to exchange its leader's lease for a helper's.
                is_rival = leads and peer not in claims.holders()
                is_overdue = now_s > awaited_since_s[name] + max(SILENT_S, claims.lease_s)
                if name in revoked_since_s:
                    if now_s > revoked_since_s[name] + leases.LEASE_S + leases.KILL_S:
                        await marker.discard(name)
                elif is_revoked:
                    revoked_since_s[name] = now_s
                elif stops_all or is_rival or is_overdue:
                    await marker.write(name + REVOKED)
            await trio.sleep(limits.HEARTBEAT_S)

    def _is_heard(self, holder: Holder, since_s: float) -> bool:
        """Return True for a helper whose claims are recent, and cover all that it runs."""
        claims = self._scheduler.claims
        now_s = trio.current_time()
        # `doubts` means that the helper claims tasks that it is not known to have been given.
        if holder.leads or holder.is_revoked or self._scheduler.granted.doubts(holder.peer):
            return False
        # Its last heartbeat must have come after `since_s`, and its claims must not have expired.
        return claims.silent_s(holder.peer, now_s) <= min(now_s - since_s, claims.lease_s)
