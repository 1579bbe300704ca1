"""Runs complete peers on a simulated clock and network. The peers join with real invites."""

from __future__ import annotations

import random
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import msgspec
import trio

from dht.core.invite import Invite
from dht.core.membership import Membership
from grid.peer.home import Home
from grid.peer.members.members import Members
from grid.peer.members.membership import enrol
from simulations import scenario
from simulations.doubles import sources
from simulations.doubles.clock import WorldClock
from simulations.host import PORT, Host, memberships
from simulations.setting import Setting

SPREAD_S = 30.0
"""The simulated time within which a revocation must reach all peers."""


class Machine(Host):
    """A simulated host whose data folder initially holds only its key."""

    @property
    def members(self) -> Members:
        assert self.peer is not None
        return self.peer.members

    @property
    def member(self) -> Membership:
        return self.members.membership

    @property
    def why_out(self) -> str:
        """The reason that its user is given for the loss of membership, or "" if there is none."""
        out = Home(self.home).out
        return out.read_text() if out.exists() and not self.up else ""

    def sees(self, *others: Machine) -> bool:
        """Return whether this machine is connected to exactly the machines `others`."""
        return self.up and set(self.members.mesh.connected()) == {
            each.identity.id for each in others if each is not self
        }

    async def on(self) -> Machine:
        self.start(self.setting.nursery)
        assert await self.setting.until(lambda: self.ready.is_set() or not self.up, SPREAD_S)
        return self

    async def invite(self, **options: Any) -> str:
        return str((await self.ask("invite", options))["invite"])

    async def revoke(self, other: Machine, **options: Any) -> dict[str, set[str]]:
        answer = await self.ask("revoke", {"peer": other.name, **options})
        return {title: {each["name"] for each in answer[title]} for title in ("revoked", "kept")}


class Lab(Setting):
    """The machines of one test."""

    count_made = 0

    def machine(self) -> Machine:
        made = Machine(self, self.count_made, memberships(random.Random(0)))
        self.count_made += 1
        Home(made.home).membership.unlink()
        return made

    async def join(
        self, invite: str | None = None, at: Machine | None = None, made: Machine | None = None
    ) -> Machine:
        """Start another machine, which joins with `invite`, or founds the grid if there is none.

        If `at` is given, the machine presents the invite to that member.
        """
        made = made or self.machine()
        if invite and at:
            invite = msgspec.structs.replace(
                Invite.decode(invite), addresses=(f"{at.name}:{PORT}",)
            ).encode()
        token = sources.here.set(made)
        try:
            await enrol(Home(made.home), invite, made.identity, made.network, made.name)
        finally:
            sources.here.reset(token)
        return await made.on()

    async def row(self, *roles: str) -> list[Machine]:
        """Start a founder and machines with these roles, each invited by the one before."""
        row = [await self.join()]
        for role in roles:
            row.append(await self.join(await row[-1].invite(role=role)))
        await self.together(*row)
        return row

    async def soon(self, condition: Callable[[], object]) -> None:
        assert await self.until(lambda: bool(condition()), SPREAD_S)

    async def together(self, *machines: Machine) -> None:
        """Wait until these machines are connected only to one another, and have the same roster."""
        await self.soon(
            lambda: (
                all(each.sees(*machines) for each in machines)
                and len({each.members.sync.roster.digest for each in machines}) == 1
            )
        )

    def split(self, one: list[Machine], other: list[Machine]) -> None:
        self.network.partition([each.name for each in one], [each.name for each in other])


def simulated(story: Callable[[Lab], Awaitable[None]]) -> Callable[[Path], None]:
    """Turn an async function that takes a `Lab` into a test that runs in simulated time."""

    def test(tmp_path: Path) -> None:
        async def main() -> None:
            async with trio.open_nursery() as lab.nursery:
                await story(lab)
                assert [text for text in lab.violations if "no longer a member" not in text] == []
                lab.nursery.cancel_scope.cancel()

        with sources.installed(1, freezes=False):
            lab = Lab(scenario.Scenario("members", "", dht=True), 1, tmp_path)
            trio.run(main, clock=WorldClock())

    return test
