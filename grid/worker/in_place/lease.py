"""Holds the lease under which this machine may run the processes of a job with `--in-place`.

Such a job writes straight into a folder that its machines share, as over NFS. A task must therefore
never run on two machines at once, even if one of them is cut off from the leader.

The lease is an empty file in the *marker*, a subfolder of the shared folder. This machine touches
the file every second. If that fails or the leader revokes the lease, the processes are killed, so
that another machine can repeat their tasks safely. `grid.worker.in_place` describes the protocol.

The file is named ROLE.PEER.RANDOM. The role is "leader" on the job's leader, and "helper" on a
machine that only runs tasks. Call `take`, then run `keep` beside the job, and end with `give_back`.
"""

from __future__ import annotations

import secrets
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Final

import trio

from dht.core.identity import PeerId
from grid.ipc.attempts import Cause
from grid.worker.in_place.marker import FolderError, Interruption, Marker

RENEW_S: Final = 1.0
"""The interval between renewals. A revoked lease is noticed within this time."""
LEASE_S: Final = 20.0
"""A lease expires this long after its last successful renewal began. A busy file server may stall
for several seconds, but the tasks of a lost machine have to wait for this time.
"""
KILL_S: Final = 3.0
"""The time that a machine gets to kill its processes after its lease has expired."""
RETURN_S: Final = 3.0
"""The time limit for removing this machine's own lease. After that, it is left to the leader."""


class LeaseLost(Interruption):
    """This machine's lease was revoked or has expired."""


class FolderLease:
    """One lease of the peer `me`. A peer may hold several for a job, so `id` has a random part."""

    def __init__(self, marker: Marker, me: PeerId, leads: bool) -> None:
        self.marker = marker
        self.id = f"{me.hex()}.{secrets.token_hex(4)}"
        self.name = self._wanted_name = f"{'leader' if leads else 'helper'}.{self.id}"
        """`name` is the file's present name. `_wanted_name` differs from it only between
        `step_down` and the renewal that replaces the file.
        """
        self._me = me
        self._expires_s = 0.0
        self._renewing = trio.CancelScope()

    async def take(self, in_use: Sequence[str] = ()) -> None:
        """Create the lease, after removing this peer's stale ones. Raises FolderError.

        `in_use` has the ids of the other leases that this peer still holds.
        """
        for holder in await self.marker.holders():
            # This peer has crashed since it took that lease, and its processes died with it.
            if holder.peer == self._me and not holder.name.endswith(tuple(in_use)):
                await self.marker.discard(holder.name)
        self._expires_s = trio.current_time() + LEASE_S
        await self.marker.write(self.name)

    async def keep(self, allow: Callable[[float], None]) -> None:
        """Renew the lease until `give_back` is called. Raises LeaseLost.

        `allow` is called at the start and after each renewal, with the seconds for which the job's
        processes may still run. It must ensure that they then end, even if this peer is frozen.
        """
        with self._renewing:
            error = FolderError(
                f"the file server has not answered for {LEASE_S:g} s, or this machine was asleep",
                cause=Cause.SERVER_SILENT,
            )
            with trio.CancelScope(deadline=self._expires_s) as expiry:
                while True:
                    allow(expiry.deadline - trio.current_time() + RENEW_S)
                    await trio.sleep(RENEW_S)
                    began_s = trio.current_time()
                    if renewal_error := await self._renew():
                        error = renewal_error
                        break
                    # The file was touched at some moment of the renewal, so assume the earliest.
                    expiry.deadline = began_s + LEASE_S
            raise LeaseLost(f"the job's processes were stopped: {error}", cause=error.cause)

    def step_down(self) -> None:
        """Have the next renewal replace a leader's lease with a helper's.

        Call this when the peer has stopped leading the job, but still runs some of its tasks.
        """
        self._wanted_name = f"helper.{self.id}"

    async def _renew(self) -> FolderError | None:
        """Renew the lease once. Return why that has failed, or None."""
        try:
            # The new lease comes first, so that the leader always finds one of the two.
            if (name := self._wanted_name) != self.name:
                await self.marker.write(name)
            is_valid = await self.marker.renew(self.name)
            if is_valid and name != self.name:
                await self.marker.discard(self.name)
                self.name = name
        except FolderError as error:
            return error
        if is_valid:
            return None
        return FolderError("another machine has taken over the work in the job's folder")

    async def give_back(self) -> None:
        """Remove the lease. Call this when all of the job's processes here are dead."""
        self._renewing.cancel()
        with trio.move_on_after(RETURN_S), suppress(FolderError):
            for name in dict.fromkeys((self.name, self._wanted_name)):
                await self.marker.discard(name)
