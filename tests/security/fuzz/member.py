"""A fake member of a real grid. It runs no daemon, and sends whatever messages a test chooses."""

from __future__ import annotations

import json
import random
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from functools import partial
from typing import Any

import trio

from dht.core.identity import Identity, PeerId
from dht.core.invite import Invite
from dht.network import RealNetwork
from dht.node import Node, Unanswered
from grid.protocol import codec, messages
from grid.transport.hello import HelloInfo
from grid.transport.join.applicant import Applicant
from grid.transport.mesh import Mesh
from tests import PATIENCE_S
from tests.e2e.grids import Peer
from tests.security.fuzz.inputs import ESCAPES, mutated
from tests.transport.support import Recorder

JOB = "import grid\nlist(grid.map(print, ['done']))\nopen('made.txt', 'w').write('made')"


@dataclass
class Member:
    mesh: Mesh
    node: Node
    handler: Recorder
    victim: PeerId

    async def ask(self, method: str, **params: Any) -> tuple[Any, bytes]:
        """Return the real peer's answer about a job."""
        question = messages.encode(messages.Ask(method, json.dumps(params).encode()))
        answer = codec.decode(
            await self.mesh.request(self.victim, question, PATIENCE_S), messages.Answer
        )
        return json.loads(answer.result), answer.body


@asynccontextmanager
async def member_beside(peer: Peer, invite: str, rng: random.Random) -> AsyncIterator[Member]:
    """Join the grid of `peer` with `invite`, and connect to `peer`."""
    network, handler, victim = RealNetwork(), Recorder(), PeerId(bytes.fromhex(peer.id))
    membership, *_ = await Applicant(
        network, Invite.decode(invite), Identity(rng.randbytes(32)), time.time()
    ).dial()
    mesh = Mesh(
        membership=membership,
        network=network,
        handler=handler,
        describe=lambda: HelloInfo(name=ESCAPES, relays=True),
    )
    async with trio.open_nursery() as nursery:
        address = await nursery.start(mesh.run, ("127.0.0.1", 0))
        node = Node(
            membership=membership, network=network, address=address, info=lambda: mutated(rng, info)
        )
        info = b""
        await nursery.start(partial(node.run, bootstrap=[peer.address]))
        with trio.fail_after(PATIENCE_S):
            while not info:
                with suppress(Unanswered):
                    info = (
                        await node.ask_info(contact)
                        if (contact := await node.add(peer.address))
                        else b""
                    )
        await mesh.connect(victim, [peer.address])
        try:
            yield Member(mesh, node, handler, victim)
        finally:
            nursery.cancel_scope.cancel()
