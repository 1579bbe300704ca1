"""The joining machine's side of `grid join`: exchanging an invite for a certificate.

An invite names the grid and a few addresses of members. Most of them may lead nowhere from here, or
to a stranger that has the same private address. They are therefore raced, and the first machine
that proves its membership wins (see `grid.transport.dialling`). Only then does this machine send
its own key, its name and a proof that it has the invite. It also verifies the chain that it gets
back. If the winner can't admit it, the remaining addresses race again.

The invite is presented to one member at a time. Two members that don't yet know of each other's
admission would otherwise both issue a certificate.

A separate signed statement can postpone a certificate's expiry. Such statements arrive only with
the member's answer, after the handshake. Expiry is therefore ignored during the handshake and
checked at the end.
"""

from __future__ import annotations

import errno
from collections.abc import Sequence
from functools import partial
from typing import Final, NamedTuple

import trio
from trio.abc import HalfCloseableStream

from dht.address import UNSPECIFIED, format_address, parse_address
from dht.core.codec import CodecError
from dht.core.identity import Identity
from dht.core.invite import Invite
from dht.core.membership import ANY_TIME, Membership, MembershipError, verify_chain
from dht.core.roster import Roster
from dht.core.statements import make_claim
from dht.network import Address, Network
from grid.transport.channel import Path, SecureChannel, Way, initiate
from grid.transport.dialling import Race, likely_address, open_stream
from grid.transport.errors import BrokenOff, JoinError, Refused
from grid.transport.hello import JOIN, Code, Credentials, Hello, OnHello, Verdict
from grid.transport.join.failures import explain
from grid.transport.limits import ADMIT_S, JOIN_AGAIN_S, JOIN_PAUSE_S

FINAL_CODES: Final = ("expired", "used", "withdrawn")
"""Every member would repeat these refusals, so trying another address is pointless.

The code "unknown" means that one member has never heard of the invite. It is not final, because
another member may know the invite.
"""


class Joined(NamedTuple):
    """The result of an admission."""

    membership: Membership
    addresses: list[Address]
    """Some members' addresses, starting with that of the member that admitted this machine."""
    roster: Roster
    """The signed membership statements that the admitting member sent."""


class Applicant:
    """A machine that has an invite and asks members to admit it."""

    def __init__(
        self,
        network: Network,
        invite: Invite,
        identity: Identity,
        now_s: float,
        *,
        name: str = "",
        via: Sequence[Address] = (),
    ) -> None:
        """Prepare to join the grid with `invite`, under the machine name `name`.

        `now_s` is the Unix time. The addresses in `via` are tried ahead of the invite's own.
        """
        self.joined: Joined | None = None
        self.listening: Address = ("", 0)
        """The address at which this machine waits to be dialled, if it does."""
        self._network = network
        self._invite = invite
        self._epoch_s = now_s - trio.current_time()
        """The Unix time at which trio's clock was zero."""
        invite_addresses = filter(None, map(parse_address, invite.addresses))
        self._addresses = {
            format_address(address): address for address in (*via, *invite_addresses)
        }
        self._is_presenting = False
        self._credentials = Credentials(
            invite.grid,
            identity,
            # This machine has no certificates yet. `ANY_TIME` skips the check for expiry.
            chain=lambda: (),
            check=lambda chain: verify_chain(invite.grid, chain, ANY_TIME),
            claim=make_claim(identity, name, invite),
        )

    @property
    def _now_s(self) -> float:
        return self._epoch_s + trio.current_time()

    async def dial(self) -> Joined:
        """Dial the addresses until a member admits this machine. Raises JoinError.

        An address can take up to `CONNECT_S` to connect, `HANDSHAKE_S` for the handshake and
        `ADMIT_S` to answer. Overloaded members are retried for up to `JOIN_AGAIN_S`.
        """
        if self._invite.expires_s <= self._now_s:
            raise JoinError(
                "expired", "this invite has expired: ask for a new one (`grid invite` prints it)"
            )
        errors: dict[str, Exception] = {}
        until_s = trio.current_time() + JOIN_AGAIN_S
        untried = list(self._addresses)
        # Each round is one race, whose winner is shown the invite. If it doesn't admit us, the
        # addresses that failed drop out. Those that merely lost were cancelled without an error,
        # so they stay in `untried` for the next round.
        while untried:
            async with trio.open_nursery() as nursery:
                # A race is `decided` once a member has proven its identity. Any member will do, so
                # the hook that could reject one does nothing. `pause` staggers the starts.
                race = Race(nursery, lambda hello: None)
                for label in untried:
                    if not race.decided and self.joined is None:
                        race.start(partial(self._attempt, race, label, until_s))
                        await race.pause()
            if self.joined is not None:
                return self.joined
            errors |= race.errors
            for label, error in race.errors.items():
                if isinstance(error, Refused) and error.code in FINAL_CODES:
                    raise JoinError(error.code, error.text) from error
                untried.remove(label)
                if _is_busy(error) and trio.current_time() < until_s:
                    # A busy member goes last, so that it doesn't win every race against idle ones.
                    untried.append(label)
                    await trio.sleep(JOIN_PAUSE_S)
        raise explain(
            [(address, errors[label]) for label, address in self._addresses.items()], self._network
        )

    async def _attempt(
        self, race: Race, label: str, until_s: float, scope: trio.CancelScope
    ) -> None:
        """Try one address, and repeat that while the peer is busy and the race has no winner.

        `dial` retries busy peers too, but only after the whole race. Without a winner, that would
        mean waiting until every dead address has timed out.
        """
        address = self._addresses[label]

        async def connect() -> tuple[HalfCloseableStream, Path]:
            if self._is_own_address(address):
                raise ConnectionRefusedError(
                    errno.ECONNREFUSED, "that is this machine's own address"
                )
            return await open_stream(self._network, address), Path(Way.DIALLED, address)

        while True:
            await race.attempt(label, connect, self.ask, scope)
            if race.decided or not _is_busy(race.errors[label]) or trio.current_time() >= until_s:
                return
            await trio.sleep(JOIN_PAUSE_S)

    def _is_own_address(self, address: Address) -> bool:
        host, port = self.listening
        hosts = [*self._network.own_hosts(), "127.0.0.1", "::1"] if host in UNSPECIFIED else [host]
        return address[1] == port and address[0] in hosts

    async def ask(
        self,
        stream: HalfCloseableStream,
        path: Path,
        authenticated: OnHello = lambda hello: None,
    ) -> tuple[SecureChannel, Verdict]:
        """Ask the member on `stream` for admission, set `joined`, and close the stream.

        `authenticated` is passed to `initiate`. Raises HandshakeError.
        """
        # True once this call has set `_is_presenting`. A concurrent call must not clear that flag.
        is_first = False

        def present(hello: Hello) -> None:
            """Take the sole turn to show the invite, or abort the handshake before it is shown."""
            nonlocal is_first
            if self._is_presenting or self.joined is not None:
                raise BrokenOff("another member is being asked")
            authenticated(hello)
            self._is_presenting = is_first = True

        try:
            channel, verdict = await initiate(
                stream,
                self._credentials,
                JOIN,
                invite=self._invite.key,
                authenticated=present,
                verdict_s=ADMIT_S,
                path=path,
            )
            try:
                self.joined = self._verify_admission(verdict, likely_address(channel))
            finally:
                await channel.aclose()
        finally:
            if is_first:
                self._is_presenting = False
        return channel, verdict

    def _verify_admission(self, verdict: Verdict, address: Address | None) -> Joined:
        """Check the certificate chain in the answer of the member at `address`. Raises Refused."""
        grid = self._invite.grid
        identity = self._credentials.identity
        now_s = self._now_s
        roster = Roster(grid, identity.public)
        try:
            if verdict.statements:
                # `vouched` also accepts statements whose signers' certificates have since expired.
                roster.take(verdict.statements, now_s, vouched=True)
            verify_chain(grid, verdict.chain, now_s, roster.amendments)
            membership = Membership(grid, identity, verdict.chain, roster.amendments)
        except (MembershipError, CodecError) as error:
            text = (
                f"the peer issued an invalid certificate: {error}. "
                "Check both machines' clocks, and ask for a new invite"
            )
            raise Refused(Code.REFUSED, text) from error
        member_addresses = dict.fromkeys([address, *map(parse_address, verdict.addresses)])
        usable = [each for each in member_addresses if each and each[0] not in UNSPECIFIED]
        return Joined(membership, usable, roster)


def _is_busy(error: Exception) -> bool:
    return isinstance(error, BrokenOff) or (isinstance(error, Refused) and error.code == Code.FULL)
