"""The peer's handler for `grid invite --short`, which offers a code until a machine has used it.

An invite is too long to type, so the user types a code of a few words on the new machine instead.
The code is the password of a password-authenticated key exchange, through which that machine
receives the real invite (see `grid.transport.codes`). An attempt at the exchange is called a
*guess*, and one wrong guess ends the code.

The real invite is made only after a right guess, so a code that ends unused leaves nothing behind.
The invite admits one machine. If that machine doesn't join, or the user ends the command first, the
invite is withdrawn.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable
from dataclasses import dataclass
from ipaddress import ip_address
from typing import TYPE_CHECKING, Final

import trio

from dht.address import UNSPECIFIED, parse_address
from dht.core.identity import peer_id
from dht.core.invite import Grant, Invite
from dht.core.membership import MembershipError
from grid.ipc.answers.members import Joined, ShortCode
from grid.ipc.control_client import ControlError
from grid.transport.codes import nearby
from grid.transport.codes.code import CODE_LIFETIME_S
from grid.transport.codes.exchange import State
from grid.transport.join.failures import PRIVATE_NETWORKS

if TYPE_CHECKING:
    from grid.peer.control import Call
    from grid.peer.members.admission import MemberAdmission
    from grid.peer.members.profile import Profile
    from grid.transport.codes.offers import Offers, OpenCode

JOIN_S: Final = 120.0
"""The time that a machine has to join after its right guess. It must start its peer first."""
LOOK_S: Final = 0.2
"""The interval between looks at the roster for the admission, which any member may have made."""
INVITE_LIFETIME_S: Final = 86_400.0
"""The invite's nominal life. It is long because the new machine checks it against its own clock."""
AGAIN: Final = "for a new code, type: grid invite --short"
log = logging.getLogger(__name__)


def public_address(addresses: Iterable[str]) -> str:
    """Return the first HOST:PORT that may work from another network, or "" if there is none."""
    for text in addresses:
        if (address := parse_address(text)) is None:
            continue
        try:
            ip = ip_address(address[0])
        except ValueError:
            return text  # The user has advertised this name.
        if not (ip.is_loopback or ip.is_link_local or any(ip in net for net in PRIVATE_NETWORKS)):
            return text
    return ""


@dataclass
class ShortCodes:
    """The handler of the method "invite_short"."""

    offers: Offers
    admission: MemberAdmission
    profile: Profile

    async def invite_short(self, call: Call) -> Joined:
        """Send a new code in the event "code", and return the machine that joins with it.

        Raises ControlError if the code ends in any other way.
        """
        params = call.params
        role = str(params.get("role", "member"))
        same_owner = bool(params.get("same_owner", False))
        lifetime_s = min(float(params.get("expires_s", CODE_LIFETIME_S)), CODE_LIFETIME_S)
        self.admission.check_may_invite(role)
        with self.offers.open(lifetime_s) as open_code:
            await self._wait_for_right_guess(call, open_code, lifetime_s)
            # The command may be ended while the invite is being published. The shield ensures that
            # the invite is then withdrawn as well.
            with trio.CancelScope(shield=True):
                text = await self.admission.invite(role, 1, INVITE_LIFETIME_S, same_owner)
                invite = Invite.decode(text)
                grant = await self.admission.find(invite.key.id.hex(), b"", b"")
            try:
                if same_owner:
                    self.profile.trust.add_owner()
                open_code.release(text)
                return await self._joined(grant, open_code.guesser)
            finally:
                self._withdraw_if_unused(grant)

    async def _wait_for_right_guess(
        self, call: Call, open_code: OpenCode, lifetime_s: float
    ) -> None:
        """Show the code to the user, and wait until a machine proves that it knows the code.

        If discovery is on, the code's number is announced on the local network meanwhile. Raises
        ControlError if the code expires or the guess is wrong.
        """
        bound_host, port = self.profile.listening
        # Announce only addresses that the socket listens on. "::" covers all of them, and "0.0.0.0"
        # those of IPv4.
        hosts = [
            own_host
            for own_host in (self.profile.hosts() if self.profile.options.discovery else ())
            if bound_host in ("::", own_host) or (bound_host in UNSPECIFIED and ":" not in own_host)
        ]
        async with nearby.announced(open_code.code.number, hosts, port) as is_announced:
            details = ShortCode(
                code=open_code.code.text,
                expires_s=lifetime_s,
                announced=is_announced,
                address=self.profile.address,
                public_address=public_address(self.profile.addresses()),
            )
            await call.event("code", details)
            state = await open_code.wait()
        if state is State.EXPIRED:
            raise ControlError("code-expired", "the code has expired unused", AGAIN)
        if state is State.WRONG:
            raise ControlError(
                "code-wrong",
                f"the machine at {open_code.guesser} tried wrong words, and one wrong guess ends a "
                "code. Nobody has joined",
                AGAIN,
            )

    async def _joined(self, grant: Grant, host: str) -> Joined:
        """Wait until a machine has joined with the invite, and return its id and name.

        `grant` holds the invite's terms. Raises ControlError after `JOIN_S`.
        """
        with trio.move_on_after(JOIN_S):
            while not self.admission.uses(grant):  # noqa: ASYNC110
                await trio.sleep(LOOK_S)
        for use in self.admission.uses(grant):
            return Joined(peer_id(use.claim.key).hex(), use.claim.name)
        raise ControlError(
            "code-unused",
            f"the machine at {host} typed the right code, but has not joined within "
            f"{JOIN_S:.0f} s, so its invite is revoked",
            f"see the error on that machine. Then, {AGAIN}",
        )

    def _withdraw_if_unused(self, grant: Grant) -> None:
        try:
            if self.admission.is_open(grant):
                self.admission.withdraw(grant)
        except (MembershipError, OSError) as error:
            log.warning(
                "the invite of a short code can't be revoked: %s. "
                "If grid invite --list shows it, type: grid invite --revoke ID",
                error,
            )
