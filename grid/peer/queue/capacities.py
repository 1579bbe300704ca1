"""Remembers what each member offers in total, also while that machine is off.

A job must not start without its GPU merely because the machine that has one is rebooting. Each peer
therefore tells the others its `Capacity` when it connects, and whenever that changes. They save it
in their homes.

A machine doesn't count once it is revoked, has left with `--forget`, or was borrowed for a time
that is up.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Iterable, Iterator
from contextlib import suppress
from typing import TYPE_CHECKING, Final

import trio
from msgspec.structs import replace

from dht.core.bounded import BoundedTable
from dht.core.identity import PeerId
from dht.core.membership import Certificate
from grid.ipc.answers.machines import Access, Members
from grid.ipc.shares import for_owner, unshared
from grid.peer.members.directory import MET_MAX
from grid.peer.queue.offers import machine_row, total_offer
from grid.platform import placeholders
from grid.protocol import codec, policy, queueing
from grid.protocol.job import JobSpec
from grid.protocol.messages import Capacity, Offer, encode
from grid.protocol.resources import Resources
from grid.replication import aside, placement
from grid.storage.disk import write_file

if TYPE_CHECKING:
    from grid.peer.control import Call
    from grid.peer.home import Home
    from grid.peer.members.profile import Profile
    from grid.peer.wiring import Wiring
    from grid.transport.mesh import Mesh
    from grid.transport.outgoing import OutgoingQueue
    from grid.worker.workspace import Services

SAVE_S: Final = 1.0
"""The delay before changes are saved, which batches the writes when many machines connect."""
OFFER_BYTES_MAX: Final = 8 << 10
"""A larger offer is not remembered, so that no member can fill this machine's memory or disk."""


class Member(codec.Struct, frozen=True):
    """The latest record of another machine's identity and resources."""

    certificate: Certificate
    info: bytes
    """The `info` of its hello, which says whose jobs it runs and whether it is borrowed."""
    capacity: Capacity
    seen_s: codec.Time
    """The last Unix time at which it was connected."""


class Capacities:
    """The other members' capacities. `revoked` returns the machines that are out of the grid."""

    def __init__(
        self,
        home: Home,
        profile: Profile,
        services: Services,
        mesh: Mesh,
        outgoing: OutgoingQueue,
        revoked: Callable[[], Container[bytes]],
    ) -> None:
        self._home = home
        self._profile = profile
        self._services = services
        self._mesh = mesh
        self._outgoing = outgoing
        self._revoked = revoked
        self._unsaved = trio.Event()
        self._members = BoundedTable[PeerId, Member](MET_MAX)
        self._members.update(aside.read(home.path, home.capacities, _decode) or ())

    def declare(self, wiring: Wiring) -> None:
        """Exchange capacities with each peer that connects, and save them."""
        wiring.message(Capacity, self.note)
        wiring.on_up.append(lambda peer, hello: self._tell(peer))
        wiring.on_down.append(self._note_absence)
        wiring.methods(self.capacities)
        wiring.task(self._save)

    def own(self) -> Offer:
        """Return what this machine offers in total, even while it rests."""
        return total_offer(self._services)

    def announce(self) -> None:
        """Tell the connected peers that this machine's capacity has changed."""
        for peer in self._mesh.connected():
            self._tell(peer)

    def _tell(self, peer: PeerId) -> None:
        until_s = self._profile.options.until_s or 0.0
        self._outgoing.post(peer, Capacity(self.own(), until_s, placeholders.can_be_watched()))

    def withdraw(self) -> None:
        """Tell the connected peers not to wait for this machine, which is leaving for good."""
        for peer in self._mesh.connected():
            self._mesh.post(peer, encode(Capacity(Offer(), 0.0)))

    def note(self, peer: PeerId, capacity: Capacity) -> None:
        """Remember the capacity of a connected peer."""
        hello = self._mesh.hello(peer)
        if hello is not None and len(codec.encode(capacity)) <= OFFER_BYTES_MAX:
            member = Member(hello.chain[-1], hello.info, capacity, self._services.wall_s())
            self._members.renew(peer, member)
            self._unsaved.set()

    def _note_absence(self, peer: PeerId) -> None:
        if member := self._members.get(peer):
            self._members[peer] = replace(member, seen_s=self._services.wall_s())
            self._unsaved.set()

    async def _save(self) -> None:
        while True:
            await self._unsaved.wait()
            try:
                await trio.sleep(SAVE_S)
            finally:
                self._unsaved = trio.Event()
                with suppress(OSError), trio.CancelScope(shield=True):
                    if self._home.joined:
                        data = codec.encode(list(self._members.items()))
                        await trio.to_thread.run_sync(write_file, self._home.capacities, data)

    def _current(self) -> Iterator[tuple[PeerId, Member]]:
        """Yield the members that have slots, and that are here or may come back."""
        for peer, member in self._members.items():
            is_borrowed = placement.tenure(member.info) is placement.Tenure.BORROWED
            is_over = is_borrowed and member.capacity.until_s < self._services.wall_s()
            is_out = peer in self._revoked() or (is_over and not self._mesh.hello(peer))
            if member.capacity.offer.slots and not is_out:
                yield peer, member

    def fitting(self, spec: JobSpec) -> dict[PeerId, Member]:
        """Return the other members that could hold a job, whether or not they work at present."""
        needs = queueing.needs_of(spec)
        return {
            peer: member
            for peer, member in self._current()
            if member.capacity.offer.total.covers(needs)
            and not self.missing_targets(peer, spec)
            and policy.refusal(member.certificate, placement.policy(member.info), spec) is None
        }

    def watchers(self, spec: JobSpec) -> list[PeerId]:
        """Return the machines that could hold a job and watch its placeholders, with this one."""
        others = [peer for peer, member in self.fitting(spec).items() if member.capacity.can_watch]
        own = self.own()
        fits = own.slots and own.total.covers(queueing.needs_of(spec))
        return [*others, self._mesh.id] if fits and placeholders.can_be_watched() else others

    def missing_shares(self, peer: PeerId, spec: JobSpec) -> list[str]:
        """Return the submitter's and the linked shared folders that a machine is known to lack."""
        member = self._members.get(peer)
        offer = self.own() if peer == self._mesh.id else member and member.capacity.offer
        missing = queueing.missing_shares(spec, offer) if offer else []
        return [*dict.fromkeys([*missing, *self.missing_targets(peer, spec)])]

    def missing_targets(self, peer: PeerId, spec: JobSpec) -> list[str]:
        """Return the shared folders that a job needs, and that a machine lacks.

        The machine itself refuses the job then. This only spares it the attempt, so an unknown
        machine lacks nothing, and neither does any if no member has all the folders.
        """
        if not spec.linked:
            return []
        offers = {other: member.capacity.offer for other, member in self._current()}
        offers[self._mesh.id] = self.own()
        missing = {
            other: unshared(spec.linked, for_owner(offer.shares, spec.owner))
            for other, offer in offers.items()
        }
        return [] if all(missing.values()) else missing.get(peer, [])

    async def capacities(self, call: Call) -> Members:
        """Return the resources of this machine and of all members that have slots.

        The answer's other fields are about those that have the request's "tags" and "gpus".
        """
        me = self._mesh.id
        own = self._profile.membership.certificate
        members = dict(self._current())
        offers = {peer: member.capacity.offer for peer, member in members.items()}
        offers[me] = self.own()
        policies = {peer: placement.policy(member.info) for peer, member in members.items()}
        policies[me] = self._profile.trust.policy
        needs = Resources(1, 0, call.params.get("gpus", 0), frozenset(call.params.get("tags", ())))
        able = [peer for peer, offer in offers.items() if offer.slots and offer.total.covers(needs)]

        def shares_of(peers: Iterable[PeerId]) -> list[str]:
            texts = (text for peer in peers for text in offers[peer].shares)
            return [share.removesuffix(":rw") for share in for_owner(texts, own.owner)]

        def access_of(peer: PeerId) -> Access:
            name, policy = self._services.name_of(peer), policies[peer]
            return Access(name, [*offers[peer].shares], policy.sandbox, policy.network)

        return Members(
            [machine_row(*each) for each in offers.items()],
            shares_of(able),
            shares_of(peer for peer in able if peer == me or self._mesh.hello(peer)),
            shows_all=not able or not all(policies[peer].sandbox for peer in able),
            is_trusted=all(
                policy.trusts_submitter(
                    members[peer].certificate, policies[peer], own.key, own.owner
                )
                for peer in able
                if peer != me
            ),
            access=[*map(access_of, able)],
            owner=own.owner.hex(),
        )


def _decode(data: bytes) -> list[tuple[PeerId, Member]]:
    return codec.decode(data, list[tuple[PeerId, Member]])
