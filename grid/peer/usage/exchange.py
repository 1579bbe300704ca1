"""Exchanges ledgers with other machines, and adds them up for `grid usage`.

A *ledger* is one machine's record of the core-seconds and GPU-seconds that it has spent on each
owner's jobs.

A machine may be off when somebody asks, or gone for good like a node of a Slurm allocation. Each
machine therefore sends its ledger, whenever that has changed, to its *holders*, the few connected
machines that are most likely to stay. The command asks all members for their own ledgers and for
their copies. It prefers a machine's own answer, and otherwise uses the most recent copy.
"""

from __future__ import annotations

import itertools
from collections import defaultdict
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

import trio
from msgspec.structs import replace

from dht.core.callbacks import Clock
from dht.core.identity import PeerId, peer_id, short_id
from dht.core.statements import NAME_CHARS_MAX
from dht.network import Address
from grid.ipc.answers.usage import Hours, OwnerUsage, Uncounted, Usage
from grid.peer.asking import for_each, try_request
from grid.peer.home import Home
from grid.peer.members.profile import Profile, user
from grid.peer.usage.ledger_store import LedgerStore
from grid.protocol import messages
from grid.protocol.errors import RefusedError
from grid.protocol.job import JobId
from grid.protocol.reports import usage
from grid.protocol.reports.usage import HOUR_S, Ledger
from grid.replication import placement
from grid.transport.errors import TransportError
from grid.worker.sharing.turns import Party

if TYPE_CHECKING:
    from dht.node import Node
    from grid.peer.control import Call
    from grid.peer.members.members import Members
    from grid.peer.wiring import Wiring
    from grid.transport.mesh import Mesh

SAVE_S: Final = 60.0
"""The interval at which the own ledger is saved and sent. A kill loses at most this much of it."""
COPIES_SAVE_TURNS: Final = 10
"""The copies are larger and exist elsewhere too, so they are saved only in every tenth interval."""
HOLDERS: Final = 3
"""The number of machines to which this machine sends its ledger."""
ASK_S: Final = 5.0
"""The time that other machines have to answer. It is short because a user may be waiting."""
ASKED_MAX: Final = 1_000
"""The most machines that are asked. `grid status` lists no more than this."""
ANSWER_BYTES_MAX: Final = 1 << 19
"""The limit on the copies in one answer, which is enough for some thousand machines."""


@dataclass
class LedgerExchange:
    """The peer's part of `grid usage`."""

    home: Home
    profile: Profile
    members: Members
    node: Node
    mesh: Mesh
    wall_s: Clock
    _sent: dict[PeerId, Ledger | None] = field(default_factory=dict)
    """The current holders, each with the ledger that it has last received."""

    def __post_init__(self) -> None:
        membership = self.profile.membership
        name = self.profile.name[:NAME_CHARS_MAX]
        owner = bytes(membership.owner)
        # The last three fields are the ledger's time, its entries, and the names of owners.
        empty_ledger = Ledger(bytes(self.mesh.id), name, owner, 0.0, (), ((owner, user()),))
        self._store = LedgerStore(self.home, membership.grid, empty_ledger)

    def declare(self, wiring: Wiring) -> None:
        """Keep the ledgers, exchange them with other peers, and handle `grid usage`."""
        wiring.request(messages.UsageWanted, lambda peer, message: self._answer(message.since_s))
        wiring.request(messages.KeepUsage, self._keep_copy)
        wiring.methods(self.usage)
        wiring.task(self.run)

    # ---- keeping the store ----

    async def run(self) -> None:
        """Save and send this machine's ledger regularly, and save it once more when cancelled."""
        try:
            for turn in itertools.count():
                await trio.sleep(SAVE_S)
                self._record_new_usage()
                await trio.to_thread.run_sync(self._store.save, turn % COPIES_SAVE_TURNS == 0)
                await self.send()
        finally:
            self._record_new_usage()
            self._store.save(copies=True)

    def _record_new_usage(self) -> None:
        # `take` returns what each job has used since the previous call.
        if used := self.profile.slots.meter.take(trio.current_time()):
            self._store.enter(used, self.wall_s(), self._owner_name)

    def _owner_name(self, party: Party) -> str:
        spec = self.profile.jobs.board.spec(JobId(party.job))
        return spec.owner_name if spec else ""

    async def send(self) -> None:
        """Give this machine's ledger to those of its holders that lack it. Failures are ignored."""
        self._record_new_usage()
        ledger = self._store.own
        now_s = self.wall_s()
        # The rank favours machines that serve the grid permanently, and then those that started
        # first.
        ranks = {
            peer: placement.rank(hello.info, now_s)
            for peer in self.mesh.connected()
            if (hello := self.mesh.hello(peer))
        }
        self._sent = {peer: self._sent.get(peer) for peer in placement.by_rank(ranks)[:HOLDERS]}

        async def send_to(peer: PeerId) -> None:
            if await self._request(peer, messages.KeepUsage(ledger)) is not None:
                self._sent[peer] = ledger

        lacking = [peer for peer, sent in self._sent.items() if sent is not ledger]
        await for_each(send_to, lacking if ledger.entries else ())

    async def _request(self, peer: PeerId, message: messages.Message) -> Sequence[Ledger] | None:
        answer = await try_request(self.mesh, peer, message, ASK_S, messages.Usage)
        return answer.ledgers if answer is not None else None

    # ---- answering other machines ----

    def _keep_copy(self, peer: PeerId, message: messages.KeepUsage) -> messages.Usage:
        ledger = message.ledger
        if ledger.machine != peer:
            raise RefusedError(f"{short_id(peer)} sent the ledger of {short_id(ledger.machine)}")
        # A date in the future would protect the copy from ever being dropped.
        self._store.keep(replace(ledger, at_s=min(ledger.at_s, self.wall_s())))
        return messages.Usage()

    def _answer(self, since_s: float) -> messages.Usage:
        self._record_new_usage()
        copies = (copy.since(since_s) for copy in self._store.copies.values())
        own_ledger = self._store.own.since(since_s)
        return messages.Usage((own_ledger, *usage.newest(copies, ANSWER_BYTES_MAX)))

    # ---- the command ----

    async def usage(self, call: Call) -> Usage:
        """Return the data of `grid usage` for the last `period_s` seconds."""
        now_s = self.wall_s()
        period_s = min(call.params["period_s"], usage.AGE_S_MAX, now_s)
        since_s = usage.period_start(now_s - period_s, now_s)
        answers = await self._ask_all(since_s)

        # A machine's own ledger sorts after all copies of it, and so replaces them.
        def preference(sent: tuple[PeerId, Ledger]) -> tuple[bool, float]:
            sender, ledger = sent
            return ledger.machine == sender, ledger.at_s

        received = [(peer, each) for peer, answer in answers.items() for each in answer]
        ledgers = {PeerId(each.machine): each for _, each in sorted(received, key=preference)}
        # An answer is due from each member that isn't revoked (`out`), and from any machine with
        # work in the period.
        names = {
            peer_id(key): each.name
            for key, each in self.members.directory.machines().items()
            if peer_id(key) not in self.members.out
        }
        names |= {peer: each.name for peer, each in ledgers.items() if each.entries}
        uncounted = []
        for name, peer in sorted((name, peer) for peer, name in names.items()):
            if peer not in answers:
                why = "outdated" if peer in self.mesh.incompatible() else "silent"
                at_s = ledgers[peer].at_s if peer in ledgers else None
                uncounted.append(Uncounted(peer.hex(), name or short_id(peer), why, at_s))
        rows = _by_owner(ledgers.values())
        for row in rows:
            row.owner_label = self.profile.jobs.owners.label(row.owner, row.owner_name)
        return Usage(since_s, rows, uncounted)

    async def _ask_all(self, since_s: float) -> dict[PeerId, Sequence[Ledger]]:
        """Return the ledgers that each reachable machine has, including this one."""
        mesh = self.mesh
        answers: dict[PeerId, Sequence[Ledger]] = {mesh.id: self._answer(since_s).ledgers}

        async def ask(peer: PeerId) -> None:
            with suppress(TransportError):
                await mesh.connect(peer, addresses[peer])
            if mesh.hello(peer) is None:
                return
            if (ledgers := await self._request(peer, messages.UsageWanted(since_s))) is not None:
                answers[peer] = ledgers

        addresses: dict[PeerId, list[Address]] = {peer: [] for peer in mesh.connected()}
        addresses |= {
            contact.id: [contact.address]
            for contact in await self.node.crawl()
            if contact.id != mesh.id
        }
        await for_each(ask, list(addresses)[:ASKED_MAX], ASK_S)
        return answers


def _by_owner(ledgers: Iterable[Ledger]) -> list[OwnerUsage]:
    """Return a row for each owner who has given or used anything, with the heaviest user first."""
    given = defaultdict[bytes, Hours](Hours)
    used = defaultdict[bytes, Hours](Hours)
    names: dict[bytes, str] = {}
    machines: dict[bytes, set[str]] = {}
    for ledger in ledgers:
        names |= dict(ledger.names)
        machines.setdefault(ledger.owner, set()).add(ledger.name or short_id(ledger.machine))
        for entry in ledger.entries:
            for hours in (given[ledger.owner], used[entry.owner]):
                hours.core_hours += entry.core_s / HOUR_S
                hours.gpu_hours += entry.gpu_s / HOUR_S
    return [
        OwnerUsage(
            owner.hex(),
            names.get(owner, ""),
            sorted(machines.get(owner, ())),
            given[owner],
            used[owner],
        )
        for owner in sorted(given | used, key=lambda owner: (-used[owner].core_hours, owner))
    ]
