"""Tests what `status`, `doctor`, `explain` and `join` say about links, on simulated networks."""

from __future__ import annotations

import errno
import random
from dataclasses import replace

import pytest
import trio

from grid.peer.members.profile import Profile
from grid.peer.network import links
from grid.platform import firewall
from grid.protocol import limits
from simulations import world
from simulations.host import Host, memberships
from simulations.scenario import Scenario
from tests.simulations import test_takeover
from tests.transport.support import hang_up

SETTLE_S = 15.0


class Story(test_takeover.Story):
    """A world whose plot shapes the network first, and then starts the machines."""

    async def run(self):
        admit = memberships(random.Random(f"grid {self.seed}"))
        self.hosts = [Host(self, number, admit) for number in range(self.scenario.peers)]
        async with trio.open_nursery() as self.nursery:
            try:
                await self.plot(self, *self.hosts)
            except Exception as error:
                self.violation("the plot failed", error)
            for host in self.hosts:
                if host.up:
                    await host.stop()
            self.nursery.cancel_scope.cancel()

    async def start(self, *hosts, settle_s=SETTLE_S):
        """Start the machines one by one. Return what the last one reported when it was ready."""
        for host in hosts:
            reports = []
            host._reported = reports.append
            host.start(self.nursery)
            assert await self.until(lambda reports=reports: ready(reports), 30)
        await trio.sleep(settle_s)
        return ready(reports)

    def homes(self, *hosts):
        """Put each machine behind a NAT of its own, through which no direct path can be made."""
        for host in hosts:
            self.network.add_site(f"home-{host.name}", [host.name], keeps_ports=False)


def ready(reports):
    return next((each for each in reports if each["event"] == "ready"), None)


@pytest.fixture
def play(monkeypatch):
    """A function that runs a plot. `no_relay` names a machine that doesn't relay."""
    monkeypatch.setattr(firewall, "command_to_open", lambda port: f"sudo ufw allow {port}")
    hello = Profile.hello

    def play(plot, peers=3, no_relay=""):
        def describe(profile):
            return replace(hello(profile), relays=profile.name != no_relay)

        def make(*arguments):
            story = Story(*arguments)
            story.plot = plot
            return story

        monkeypatch.setattr(Profile, "hello", describe)
        scenario = Scenario("links", "", peers=peers, dht=True)
        violations = world.run(scenario, 1, make=make).violations
        assert not violations, "\n".join(violations)

    return play


async def row(asker, about):
    peers = (await asker.ask("status", {}))["peers"]
    return next(each for each in peers if each["id"] == about.identity.id.hex())


async def doctor(host):
    """Return the checks by name, each as (ok, text and hint)."""
    found = {}
    for each in (await host.ask("doctor", {}))["checks"]:
        found.setdefault(each["name"], []).append(
            (each["ok"], f"{each['text']} | {each.get('hint')}")
        )
    return found


def fails(checks):
    return [name for name, lines in checks.items() if any(ok is False for ok, _ in lines)]


def block_tcp(story, one, other):
    """Let no TCP connection through between two machines. Return a function that ends that."""
    for host, target in ((one, other), (other, one)):

        async def open_stream_from(port, address, real=host.network.open_stream_from, to=target):
            if address[0] == to.name:
                raise OSError(errno.EHOSTUNREACH, "No route to host")
            return await real(port, address)

        host.network.open_stream_from = open_stream_from

    def unblock():
        del one.network.open_stream_from, other.network.open_stream_from

    return unblock


@pytest.mark.slow
def test_two_homes_are_relayed_and_the_doctor_finds_no_fault(play):
    async def plot(story, vm, desk, laptop):
        story.homes(desk, laptop)
        assert (await story.start(vm, desk, laptop))["alone"] == ""
        assert (await row(desk, desk))["link"] is None
        assert (await row(desk, vm))["link"] == "direct"
        far = await row(desk, laptop)
        assert (far["state"], far["link"], far["relay_name"]) == ("alive", "relayed", "h0")
        assert far["relay"] == vm.identity.id.hex()
        checks = await doctor(desk)
        assert fails(checks) == []
        [(ok, text)] = checks["inbound"]
        assert ok is None
        assert "h0 can't dial this machine at home-h1:4743" in text
        assert "forward TCP and UDP port 4743 to h1:4743" in text
        assert "members see it at home-h1" in checks["nat"][0][1]
        assert "h0 relays the traffic with h2" in str(checks["relay"])
        checks = await doctor(vm)
        assert [ok for ok, _ in checks["inbound"]] == [True]
        assert "this machine relays for h1 and h2" in str(checks["relay"])

        story.network.sites["home-h1"].forwarded[4743] = ("h1", 4743)
        assert [ok for ok, _ in (await doctor(desk))["inbound"]] == [True]

    play(plot)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kinds", "why", "remedy"),
    [
        ({"no_relay": "h0"}, "h0 does not relay", "grid set --relay"),
    ],
)
def test_two_homes_without_a_relay_are_unreachable_until_one_is_off(play, kinds, why, remedy):
    async def plot(story, vm, desk, laptop):
        story.homes(desk, laptop)
        await story.start(vm, desk, laptop, settle_s=70)
        far = await row(desk, laptop)
        assert (far["state"], far["link"]) == ("silent", "unreachable")
        assert far["unreachable_because"] == f"neither machine can dial the other, and {why}"
        news = [each["text"] for each in (await desk.ask("status", {}))["news"]]
        assert sum(why in text for text in news) == 1
        checks = await doctor(desk)
        assert fails(checks) == ["reach", "link"]
        assert remedy in checks["link"][0][1]
        await laptop.kill(power=True)
        await trio.sleep(2 * links.TEST_AGAIN_S)
        assert fails(await doctor(desk)) == []

    play(plot, **kinds)


@pytest.mark.slow
def test_explain_names_the_machine_that_the_leader_cannot_reach(play):
    async def plot(story, desk, vm, laptop):
        story.homes(desk, laptop)
        await story.start(vm, desk, laptop)
        name = (await row(desk, laptop))["name"]
        await story.detach(strict=True)  # The job would otherwise move to the VM.
        for asker in (desk, vm):
            reasons = (await story.ask(asker, "explain"))["reasons"]
            [text] = [each["text"] for each in reasons if each["code"] == "unreachable"]
            assert text.startswith(f"{name} can't be reached from h0, and so can't work on the job")

    play(plot, no_relay="h1")


@pytest.mark.slow
def test_machine_that_answers_only_by_udp_is_not_silently_alone(play):
    async def plot(story, desk, laptop):
        unblock = block_tcp(story, desk, laptop)
        assert "no TCP connection gets through" in (await story.start(desk, laptop))["alone"]
        other = await row(laptop, desk)
        assert (other["state"], other["link"]) == ("alive", "unreachable")
        assert "UDP gets through, but TCP does not" in (await laptop.ask("status", {}))["alone"]
        assert "no route to host" in (await doctor(laptop))["link"][0][1]
        unblock()
        assert fails(await doctor(laptop)) == []
        assert (await row(laptop, desk))["link"] == "direct"

    play(plot, 2)


def test_machine_that_reaches_nobody_says_why(play):
    async def plot(story, desk, laptop):
        story.network.host(desk.name)
        alone = (await story.start(laptop, settle_s=0))["alone"]
        assert alone.endswith("(connection refused)")
        assert (await doctor(laptop))["reach"][0][0] is None
        story.network.partition(desk.name, laptop.name)
        alone = (await story.start(desk, settle_s=0))["alone"]
        assert alone.startswith("no member answers at h1:4743 (no answer)")
        assert (await desk.ask("status", {}))["alone"] == alone
        assert fails(await doctor(desk)) == ["reach"]
        story.network.heal()
        await trio.sleep(2 * SETTLE_S)
        assert (await desk.ask("status", {}))["alone"] == ""

    play(plot, 2)


@pytest.mark.slow
def test_firewall_and_blocked_udp_are_notes_with_the_command(play):
    async def plot(story, desk, guarded, deaf):
        guarded.network.firewalled, deaf.network.has_udp = True, False
        await story.start(desk, guarded, deaf)
        checks = await doctor(guarded)
        [(ok, text)] = checks["inbound"]
        assert (ok, fails(checks)) == (None, [])
        assert text.endswith("| sudo ufw allow 4743")
        checks = await doctor(deaf)
        [(ok, text)] = checks["udp"]
        assert (ok, fails(checks)) == (None, [])
        assert text.endswith("so TCP is used instead | sudo ufw allow 4743")
        assert [ok for ok, _ in (await doctor(desk))["udp"]] == [True, None]

    play(plot)


@pytest.mark.slow
@pytest.mark.parametrize("power", [True, False])
def test_machine_that_is_off_is_gone_and_never_unreachable(play, power):
    async def plot(story, vm, desk, laptop):
        story.homes(desk, laptop)
        await story.start(vm, desk, laptop)
        await laptop.kill(power=power)
        for _ in range(200):
            await trio.sleep(0.25)
            assert desk.peer.links.unreachable() == vm.peer.links.unreachable() == {}
        other = await row(desk, laptop)
        assert (other["state"], other["link"]) == ("gone", None)

    play(plot)


@pytest.mark.slow
def test_status_dials_unconnected_members_once_for_their_resources(play, monkeypatch):
    monkeypatch.setattr(limits, "NEIGHBOURS", 2)

    async def plot(story, *hosts):
        await story.start(*hosts, settle_s=5)
        host = min(hosts, key=lambda host: len(host.peer.mesh.neighbours()))
        mesh = host.peer.mesh
        for idle in sorted({*mesh.connected()} - {*mesh.neighbours()}):
            await hang_up(mesh, idle)
        dials, unconnected = mesh.counters["dials"], len(hosts) - 1 - len(mesh.connected())
        assert unconnected
        assert await host.peer.inventory.count_slots() == (2 * len(hosts), "")
        assert mesh.counters["dials"] == dials
        for _ in range(3):
            peers = (await host.ask("status", {}))["peers"]
            await trio.sleep(1)
        assert [(each["link"], each["tags"]) for each in peers[1:]] == [("direct", [])] * 5
        assert mesh.counters["dials"] == dials + unconnected

    play(plot, 6)
