"""Tests joining during a flood of made-up invites.

The flood comes from a stranger who knows the grid's id and has the joining machine's address.
"""

from __future__ import annotations

import random
import time
from contextlib import suppress

import pytest
import trio
from msgspec.structs import replace

from dht.core.identity import Identity
from dht.core.invite import Invite
from grid.transport.errors import JoinError
from grid.transport.join.applicant import Applicant
from tests.security.lab import Lab, simulated

pytestmark = pytest.mark.slow


@simulated
async def test_joiners_get_in_beside_a_strangers_loops(lab: Lab) -> None:
    door, other = await lab.row("member")
    own, held, unknown = [Invite.decode(await each.invite()) for each in (door, other, other)]
    node, network, rng = door.members.admission.node, lab.network.host("shared"), random.Random(1)
    (record,) = node.held(unknown.key.id, "grant")
    node._storage._drop(record)

    async def call(invite: Invite) -> None:
        await Applicant(
            network,
            replace(invite, addresses=own.addresses[:1]),
            Identity(rng.randbytes(32)),
            time.time(),
        ).dial()

    async def loop() -> None:
        for _ in range(100):
            with suppress(JoinError):
                await call(replace(own, seed=rng.randbytes(32)))

    async with trio.open_nursery() as nursery:
        for loops, invites, within_s in ((12, [unknown], 1), (100, [own, held], 2)):
            for _ in range(loops):
                nursery.start_soon(loop)
            await trio.sleep(1)
            for invite in invites:
                with trio.fail_after(within_s):
                    await call(invite)
        assert door.members.mesh.counters["joins_refused"] > 100
        nursery.cancel_scope.cancel()
